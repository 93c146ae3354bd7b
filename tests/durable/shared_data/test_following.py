"""Large sets and maps: a follower pays for the changes, and not for the size of the value (V6)."""

from collections.abc import Callable
from operator import and_, or_, sub, xor
from typing import Any

import pytest
import trio
from hypothesis import given, strategies as st

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient
from casty_trio._base.interfaces.shared_data import SharedData, SharedValue
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types import immutable_collections
from casty_trio._wire.serialization.types.immutable_collections import ABSENT, SetSnapshot, Trie
from tests.cluster.membership.simulated_clusters import Cluster
from tests.durable.shared_data.programs import on_one_node, with_client
from tests.sim.shop import small_link

SIZE = 500
KINDS = ["set", "map", "set in a map"]


def value_of(data: SharedData, kind: str) -> SharedValue[Any]:
    return data.set("x", str) if kind == "set" else data.map("x") if kind == "map" else data.map("x").set("names", str)


def received_bytes(client: ClusterClient) -> int:
    link = client.statistics().link
    assert link is not None
    return link.bytes_in


async def add(value: Any, *numbers: int, **how: Any) -> None:
    for name in map(str, numbers):
        await (value.add(name, **how) if hasattr(value, "add") else value.register(name, list).set([name], **how))


@pytest.mark.parametrize("kind", KINDS)
def test_followers_decode_only_the_items_that_have_changed(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """V6"""
    decoded, decode = list[object](), Codec.decode

    def record(codec: Codec, name: str, *arguments: Any, **keywords: Any) -> Any:
        decoded.append(name)
        return decode(codec, name, *arguments, **keywords)

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        written, read = (value_of(nodes.systems[name].data, kind) for name in ("n2", "n3"))
        await add(written, *range(SIZE))
        await add(written, SIZE, write="all")
        async with read.changes() as on_node, value_of(client.data, kind).changes() as on_client:
            assert len(await anext(on_node)) == len(await anext(on_client)) == SIZE + 1
            monkeypatch.setattr(Codec, "decode", record)
            await add(written, -1)
            assert len(await anext(on_node)) == len(await anext(on_client)) == len(read.value) == SIZE + 2
        assert 0 < len(decoded) < 10

    with_client(scenario)


@pytest.mark.parametrize("kind", KINDS)
def test_slow_client_gets_only_the_changes_also_from_its_next_contact(kind: str) -> None:
    """V6"""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        written: Any = value_of(nodes.systems["n2"].data, kind)
        await add(written, *range(SIZE))
        await add(written, SIZE, write="all")
        async with value_of(client.data, kind).changes() as values:
            first = await anext(values)
            nodes.sim.host("n1").terminate()
            await nodes.wait_ended("n1")
            await add(written, -1, -2, -3)
            for name in ("0", "-2"):
                await written.remove(name)
            await trio.sleep(5)
            before = received_bytes(client)
            assert await anext(values) == written.value
            assert received_bytes(client) - before < 400
            assert set(first) == set(map(str, range(SIZE + 1)))

    with_client(scenario)


def test_client_gets_nothing_of_the_other_values_in_a_map() -> None:
    """V6"""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        await add(nodes.systems["n1"].data.map("x"), *range(SIZE))
        before = received_bytes(client)
        assert await client.data.map("x").register("7", list).read() == ["7"]
        assert received_bytes(client) - before < 400

    with_client(scenario)


def test_client_gets_a_value_that_is_larger_than_a_message() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        strings = nodes.systems["n1"].data.set("strings", str)
        for number in range(100):
            await strings.add(f"{number:01000}")
        assert await client.data.set("strings", str).read("local") == strings.value
        async with client.data.set("strings", str).changes() as values:
            assert await anext(values) == strings.value

    with_client(scenario, settings=small_link())


def test_follower_that_is_behind_the_journal_gets_the_current_value() -> None:
    async def scenario(data: SharedData) -> None:
        numbers = data.set("numbers", int)
        for number in range(20):
            await numbers.add(number)
        first = numbers.value
        for number in range(100):
            await numbers.remove(number)
            await numbers.add(number + 20)
        assert (first, numbers.value) == (set(range(20)), set(range(100, 120)))

    on_one_node(scenario)


def test_item_stays_while_one_of_its_equal_entries_stays() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        one, other = (nodes.systems[name].data.set("x", str) for name in ("n2", "n3"))
        await add(one, *range(20), write="all")
        nodes.split(["n2"], ["n1", "n3"])
        await one.add("ann")
        await other.add("ann", write=2)
        nodes.heal(["n2"], ["n3"])
        nodes.split(["n1"], ["n3"])
        assert "ann" in await other.read(2)
        await nodes.systems["n1"].data.set("x", str).remove("ann")  # it has only the entry of n3
        nodes.heal(["n1"], ["n2", "n3"])
        assert "ann" in await other.read("all")

    with_client(scenario, downing=None)


KEYS = st.integers(-40, 40) | st.integers(1, 5).map(lambda number: number * (2**61 - 1))  # the latter have equal hashes


@given(st.lists(st.dictionaries(KEYS, st.sampled_from([1, 2, ABSENT]), max_size=30), max_size=10))
def test_each_version_of_a_trie_equals_a_dict(batches: list[dict[int, object]]) -> None:
    versions: list[tuple[Trie, dict[int, object]]] = [(Trie(), {})]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(immutable_collections, "MAX_LEAF_SIZE", 2)
        for changes in batches:
            trie, plain = versions[-1]
            versions.append((trie.updated(changes), {k: v for k, v in (plain | changes).items() if v is not ABSENT}))
    for trie, plain in versions:
        assert (trie.size, {key: trie.get(key) for key in trie}) == (len(plain), plain)


@given(st.frozensets(KEYS), st.sets(KEYS), st.sampled_from([and_, or_, sub, xor]))
def test_snapshot_of_a_set_has_the_operators_of_a_frozenset(
    items: frozenset[int], others: set[int], operator: Callable[[Any, Any], Any]
) -> None:
    snapshot: Any = SetSnapshot(Trie().updated(dict.fromkeys(items)))
    assert (snapshot, hash(snapshot)) == (items, hash(items))
    pairs = (operator(snapshot, others), operator(items, others)), (operator(others, snapshot), operator(others, items))
    for result, expected in pairs:
        assert (result, type(result)) == (expected, type(expected))


def test_values_are_printed_like_sets_and_dicts() -> None:
    async def scenario(data: SharedData) -> None:
        await data.map("x").set("b", int).add(1)
        await data.map("x").counter("a").add(2)
        assert repr(data.map("x").value) == "{'a': 2, 'b': {1}}"
        assert "c" not in data.map("x").value

    on_one_node(scenario)


def test_actor_replies_to_another_node_with_the_value_of_a_set() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        system, other = nodes.systems["n2"], nodes.systems["n3"]
        names = system.data.set("names", str)
        await names.add("ann")

        def receive(ctx: ActorContext[ActorRef[Any]], reply_to: ActorRef[Any]) -> Behavior[ActorRef[Any]]:
            reply_to.tell(names.value)
            return Behaviors.same()

        actor: ActorRef[Any] = other.resolve(system.spawn(Behaviors.receive(receive), "names").address)
        assert await other.ask(actor, lambda reply_to: reply_to) == frozenset({"ann"})

    with_client(scenario)


@pytest.mark.parametrize("follower", ["node", "client"])
def test_iteration_continues_after_a_wait_for_a_change_has_timed_out(follower: str) -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        data = client.data if follower == "client" else nodes.systems["n3"].data
        async with data.counter("x").changes() as values:
            assert await anext(values) == 0
            with trio.move_on_after(1) as scope:
                await anext(values)
            assert scope.cancelled_caught
            await nodes.systems["n2"].data.counter("x").add()
            assert await anext(values, None) == 1

    with_client(scenario)
