"""Allocation strategies for shards: they reach a stable state with few moves (S3, S4)."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, strategies as st

from casty_trio._actors.behaviors.allocation import choose_host, choose_moves
from casty_trio.cluster import AllocationStrategy, ExplicitShards, LeastShards, RendezvousHash, ShardHost
from casty_trio.errors import SettingsError

NAMES = ("a", "b", "c", "d", "e")
STRATEGIES: tuple[AllocationStrategy, ...] = (
    LeastShards(),
    LeastShards(spread=3, parallel=2),
    RendezvousHash(),
    ExplicitShards({0: "b", 3: "e"}),
    ExplicitShards({1: "a"}, otherwise=LeastShards(), parallel=1),
)


def hosts_of(assignments: dict[int, int], count: int) -> list[ShardHost]:
    """The first `count` hosts, with the shards assigned to them."""
    return [
        ShardHost(
            NAMES[index], index + 1, tuple(sorted(s for s, assigned_uid in assignments.items() if assigned_uid == index + 1))
        )
        for index in range(count)
    ]


def rebalance_until_stable(
    strategy: AllocationStrategy, assignments: dict[int, int], count: int
) -> tuple[dict[int, int], int]:
    """Rebalance until no shard moves. Return the assignments and the number of moves."""
    moved = 0
    for _ in range(1_000):
        moves = strategy.rebalance(hosts_of(assignments, count), 0)
        if not moves:
            return assignments, moved
        moved += len(moves)
        assignments = assignments | {shard: host.uid for shard, host in moves.items()}
    raise AssertionError("the assignments do not become stable")


def allocate(strategy: AllocationStrategy, shards: int, count: int) -> dict[int, int]:
    assignments: dict[int, int] = {}
    for shard in range(shards):
        assignments[shard] = strategy.allocate(shard, hosts_of(assignments, count)).uid
    return assignments


@given(st.sampled_from(STRATEGIES), st.integers(1, 40), st.integers(1, 5), st.integers(1, 5))
def test_every_strategy_becomes_stable(strategy: AllocationStrategy, shards: int, before: int, after: int) -> None:
    """S4: from any cluster size to any other."""
    assignments = {shard: min(uid, after) for shard, uid in allocate(strategy, shards, before).items()}
    stable, _ = rebalance_until_stable(strategy, assignments, after)
    assert sorted(stable) == list(range(shards))
    assert not strategy.rebalance(hosts_of(stable, after), 0)


@given(st.integers(0, 60), st.integers(1, 5))
def test_least_shards_balances_with_the_fewest_moves(shards: int, count: int) -> None:
    """S4: the numbers of shards per host differ by one at most."""
    assignments, moved = rebalance_until_stable(LeastShards(), dict.fromkeys(range(shards), 1), count)
    loads = [len(host.shards) for host in hosts_of(assignments, count)]
    assert max(loads) - min(loads) <= 1
    assert moved == shards - loads[0]


def test_least_shards_becomes_stable_with_an_uneven_division() -> None:
    """S4: 64 shards on 3 nodes would move forever if the numbers of shards were not allowed to differ by one."""
    assignments, _ = rebalance_until_stable(LeastShards(), allocate(LeastShards(), 64, 2), 3)
    assert sorted(len(host.shards) for host in hosts_of(assignments, 3)) == [21, 21, 22]


def test_least_shards_moves_other_shards_instead_of_staying_ones() -> None:
    """S4: of the same host, or of the next one. If all shards have to stay, the result still names one."""
    empty = ShardHost("c", 3)
    one = ShardHost("a", 1, (0, 1, 2), staying={2})
    other = ShardHost("b", 2, (3, 4), staying={4})
    strategy = LeastShards(parallel=1)
    assert strategy.rebalance([one, other, empty], 0) == {1: empty}
    assert strategy.rebalance([replace(one, staying={0, 1, 2}), other, empty], 0) == {3: empty}
    assert strategy.rebalance([replace(one, staying={0, 1, 2}), replace(other, staying={3, 4}), empty], 0) == {2: empty}
    assert ExplicitShards({0: "a", 1: "a"}, otherwise=strategy).rebalance([one, other, empty], 0) == {3: empty}


@pytest.mark.parametrize("strategy", [RendezvousHash(parallel=1), ExplicitShards({0: "b", 1: "b"}, parallel=1)])
def test_staying_shards_do_not_use_up_parallel_moves(strategy: AllocationStrategy) -> None:
    """S4: although they would be the first to move."""
    hosts = [ShardHost("a", 1, tuple(range(20))), ShardHost("b", 2)]
    (first,) = strategy.rebalance(hosts, 0)
    (second,) = strategy.rebalance([replace(hosts[0], staying={first}), hosts[1]], 0)
    assert first > second
    assert set(strategy.rebalance([replace(hosts[0], staying=set(range(20))), hosts[1]], 0)) == {first}


def test_parallel_limits_moves_at_one_time() -> None:
    """S4: including moves in progress. `LeastShards` moves nothing within its `spread`."""
    hosts = hosts_of(dict.fromkeys(range(20), 1), 2)
    assert len(LeastShards(parallel=3).rebalance(hosts, 0)) == 3
    assert len(LeastShards(parallel=3).rebalance(hosts, 2)) == 1
    assert LeastShards(spread=20).rebalance(hosts, 0) == {}
    assert len(RendezvousHash(parallel=3).rebalance(hosts, 1)) == 2
    assert len(ExplicitShards(dict.fromkeys(range(20), "b"), parallel=2).rebalance(hosts, 0)) == 2
    assert len(ExplicitShards({}, otherwise=LeastShards(), parallel=2).rebalance(hosts, 0)) == 2


def test_moves_start_on_all_hosts_in_turn() -> None:
    hosts = [ShardHost("a", 1, (0, 1)), ShardHost("b", 2, (2, 3)), ShardHost("c", 3)]
    moves = ExplicitShards(dict.fromkeys(range(4), "c"), parallel=2).rebalance(hosts, 0)
    assert {next(host.node_id for host in hosts if shard in host.shards) for shard in moves} == {"a", "b"}


def test_rendezvous_hash_moves_shards_only_to_a_joining_node() -> None:
    """S4: a fourth node gets at most a quarter of the shards plus two per cent."""
    strategy, shards = RendezvousHash(parallel=10_000), 10_000
    before = {shard: strategy.allocate(shard, hosts_of({}, 3)).uid for shard in range(shards)}
    after, moved = rebalance_until_stable(strategy, before, 4)
    assert moved <= shards * 0.27
    assert all(after[shard] == 4 for shard in before if before[shard] != after[shard])


def test_restarted_node_gets_its_shards_back() -> None:
    """The strategy uses the name of the node, not its uid."""

    def names(hosts: Sequence[ShardHost]) -> list[str]:
        return [RendezvousHash().allocate(shard, hosts).node_id for shard in range(50)]

    assert names([ShardHost("a", 1), ShardHost("b", 2)]) == names([ShardHost("b", 7), ShardHost("a", 9)])


def test_explicit_shards_copies_its_assignments() -> None:
    """The coordinator relies on strategies that do not change."""
    assignments = {0: "a"}
    strategy = ExplicitShards(assignments)
    assignments[0] = "b"
    assert strategy.allocate(0, hosts_of({}, 2)).node_id == "a"
    assert strategy == ExplicitShards({0: "a"})


def test_strategies_refuse_invalid_settings() -> None:
    for make in (
        lambda: LeastShards(spread=0),
        lambda: LeastShards(parallel=0),
        lambda: RendezvousHash(parallel=0),
        lambda: ExplicitShards({}, parallel=0),
        lambda: ExplicitShards({-1: "a"}),
        lambda: ExplicitShards({1: ""}),
        lambda: ExplicitShards(["a"]),  # type: ignore[arg-type]
        lambda: ExplicitShards({}, otherwise=LeastShards),  # type: ignore[arg-type]
    ):
        with pytest.raises(SettingsError):
            make()


class InvalidStrategy(LeastShards):
    """A custom strategy that returns certain moves. It gives each shard to the host of the first move."""

    def __init__(self, moves: Any = None) -> None:
        super().__init__()
        object.__setattr__(self, "moves", moves)

    def allocate(self, shard: int, hosts: Sequence[ShardHost]) -> ShardHost:
        return next(iter(self.rebalance(hosts, 0).values()))

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> dict[int, ShardHost]:
        moves: dict[int, ShardHost] = self.moves  # type: ignore[attr-defined] # the class it derives from is frozen
        return moves


@pytest.mark.parametrize("host", [None, "b", ShardHost("unknown", 77)])
def test_custom_strategy_that_returns_an_unknown_host_causes_a_clear_error(host: Any) -> None:
    """S3: the coordinator logs it."""
    hosts, strategy = hosts_of({0: 1, 1: 1, 2: 2}, 2), InvalidStrategy({0: host})
    with pytest.raises(LookupError, match=r"\.allocate\(\) has to return hosts that it is given, not ") as allocating:
        choose_host(strategy, 0, hosts)
    assert str(allocating.value).endswith(repr(host))
    with pytest.raises(LookupError, match=r"\.rebalance\(\) has to return hosts that it is given, not "):
        choose_moves(strategy, hosts, 0)


def test_named_shards_move_to_their_nodes() -> None:
    hosts = hosts_of({0: 1, 1: 1, 2: 2}, 2)
    assert choose_moves(ExplicitShards({0: "b", 1: "a", 2: "b"}), hosts, 0) == [(0, 2)]


class CustomInt(int):
    """A subclass of `int`, which messages cannot contain."""


class StrategyWithOtherNumbers(LeastShards):
    """A custom strategy that returns numbers of other types."""

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> dict[int, ShardHost]:
        key: Any = [CustomInt(0), True, 0.0, "0"][moving]
        return {key: ShardHost("b", CustomInt(2))}


def test_numbers_of_a_custom_strategy_become_plain() -> None:
    """S3: they are sent in messages."""
    hosts = hosts_of({0: 1, 1: 1, 2: 2}, 2)
    for moving, shard in enumerate((0, 1)):
        moves = choose_moves(StrategyWithOtherNumbers(), hosts, moving)
        assert moves == [(shard, 2)]
        assert {type(number) for move in moves for number in move} == {int}
    with pytest.raises(TypeError):
        choose_moves(StrategyWithOtherNumbers(), hosts, 2)
    with pytest.raises(TypeError):
        choose_moves(StrategyWithOtherNumbers(), hosts, 3)
