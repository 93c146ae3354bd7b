"""Cluster formation with a discovery only: the nodes form one cluster, even if early look-ups fail or miss nodes."""

import random
import re
from typing import Any

import pytest
import trio

from casty_trio import ClusteredActorSystem, discovery
from casty_trio.actors import Env
from casty_trio.discovery import NodeDirectory
from casty_trio.testing import Simulation, simulate
from tests.helpers.cancelled_nursery import fail_when_cancelled
from tests.helpers.long_cases import long_after

PORT = 25_520
SIZE = 5
QUORUM = 3


class FaultyDirectory(NodeDirectory):
    """A directory whose look-ups fail, hang, or miss entries. The entries of crashed nodes remain."""

    def __init__(self, rng: random.Random) -> None:
        self.entries: dict[tuple[str, int], None] = {}
        self.leaders: set[tuple[str, int]] = set()
        self._rng = rng

    async def __call__(self) -> list[tuple[str, int]]:
        await trio.sleep(self._rng.random())
        match self._rng.randrange(8):
            case 0:
                raise OSError("throttled")
            case 1:
                await trio.sleep_forever()
            case 2:
                return []
            case 3 | 4:
                return [entry for entry in self.entries if self._rng.random() < 0.5]
            case _:
                return list(self.entries)
        raise AssertionError("not reached")

    async def announce(self, host: str, port: int, *, leads: bool) -> None:
        await trio.sleep(self._rng.random())
        self.entries[host, port] = None
        if leads:
            self.leaders.add((host, port))

    async def withdraw(self, host: str, port: int) -> None:
        del self.entries[host, port]


async def start_all(sim: Simulation, nursery: trio.Nursery, directory: FaultyDirectory, names: list[str]) -> set[int]:
    """Start nodes at slightly different times. Returns the ids of all clusters to which they have belonged."""
    clusters: set[int] = set()
    sizes: dict[str, int] = {}

    async def observe(system: ClusteredActorSystem) -> None:
        while True:
            state = system.cluster_state
            if state.cluster:
                clusters.add(state.cluster)
                sizes[system.node_id] = len(state.members)
            await trio.sleep(0.05)

    async def program(env: Env, name: str) -> None:
        await trio.sleep(sim.rng(name).random())
        system = ClusteredActorSystem(
            "shop", name, PORT, name, seed_nodes=directory, required_quorum=QUORUM, env=env, insecure=True
        )
        async with trio.open_nursery() as observers:
            observers.start_soon(observe, system)
            async with system:
                await trio.sleep_forever()

    for name in names:
        nursery.start_soon(sim.host(name).run, program)
    with trio.fail_after(180):
        while [sizes.get(name) for name in names] != [SIZE] * SIZE:  # noqa: ASYNC110 - any node may change it
            await trio.sleep(0.5)
    return clusters


@pytest.mark.parametrize("seed", long_after(2, range(5)))
def test_nodes_form_one_cluster_and_another_at_new_addresses(seed: int) -> None:
    async def scenario(sim: Simulation) -> None:
        directory = FaultyDirectory(sim.rng("directory"))
        async with trio.open_nursery() as nursery:
            previous = [f"node-{number}" for number in range(SIZE)]
            first = await start_all(sim, nursery, directory, previous)
            for name in previous:
                sim.host(name).crash()
            second = await start_all(sim, nursery, directory, [f"new-{number}" for number in range(SIZE)])
            nursery.cancel_scope.cancel()
        assert len(first) == len(second) == 1
        assert first != second

    simulate(scenario, seed)


class OneEntryDirectory(FaultyDirectory):
    """A directory whose look-ups return one random entry."""

    async def __call__(self) -> list[tuple[str, int]]:
        await trio.sleep(self._rng.random())
        return [self._rng.choice(list(self.entries))]


@pytest.mark.parametrize("seed", long_after(2, range(5)))
def test_nodes_form_one_cluster_although_each_look_up_finds_fewer_than_the_quorum(seed: int) -> None:
    async def scenario(sim: Simulation) -> None:
        directory = OneEntryDirectory(sim.rng("directory"))
        async with trio.open_nursery() as nursery:
            clusters = await start_all(sim, nursery, directory, [f"node-{number}" for number in range(SIZE)])
            nursery.cancel_scope.cancel()
        assert len(clusters) == 1

    simulate(scenario, seed)


def test_node_is_in_the_directory_until_it_leaves() -> None:
    async def scenario(sim: Simulation) -> None:
        directory = FaultyDirectory(sim.rng("directory"))
        find = discovery.FirstOf(directory, discovery.Static([("node-1", PORT)]))
        env = sim.env("node-1")
        async with ClusteredActorSystem(
            "shop", "node-1", PORT, "node-1", seed_nodes=find, required_quorum=1, env=env, insecure=True
        ):
            await trio.sleep(60)
            assert directory.entries == {("node-1", PORT): None}
            assert directory.leaders == {("node-1", PORT)}
        assert not directory.entries

    simulate(scenario, 1)


class FixedDirectory(FaultyDirectory):
    """A directory that can be read, but from which no node can be removed."""

    async def __call__(self) -> list[tuple[str, int]]:
        return list(self.entries)

    async def withdraw(self, host: str, port: int) -> None:
        raise OSError("read only")


def test_node_leaves_although_it_stays_in_the_directory(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        directory = FixedDirectory(sim.rng("directory"))
        env = sim.env("node-1")
        async with ClusteredActorSystem(
            "shop", "node-1", PORT, "node-1", seed_nodes=directory, required_quorum=1, env=env, insecure=True
        ) as system:
            await system.wait_for(1)
            await system.leave()
            await trio.sleep(10)
            assert system.report().actors == 0  # it still runs

    simulate(scenario, 1)
    assert re.search("this node is still in <.*FixedDirectory.*>: OSError: read only", caplog.text)


@pytest.mark.parametrize("calls_leave", [False, True])
def test_directory_that_does_not_reply_delays_the_end_of_a_node_only_briefly(
    caplog: pytest.LogCaptureFixture, calls_leave: bool
) -> None:
    """One line of the log names the directory."""

    class HangingDirectory(FixedDirectory):
        async def withdraw(self, host: str, port: int) -> None:
            await trio.sleep_forever()

    async def scenario(sim: Simulation) -> None:
        directory = HangingDirectory(sim.rng("directory"))
        async with ClusteredActorSystem(
            "shop", "node-1", PORT, "node-1", seed_nodes=directory, required_quorum=1, env=sim.env("node-1"), insecure=True
        ) as system:
            await system.wait_for(1)
            left_at = trio.current_time()
            if calls_leave:
                await system.leave()
        assert trio.current_time() - left_at < 5

    simulate(scenario, 1)
    [text] = [record.getMessage() for record in caplog.records if record.levelname in ("WARNING", "ERROR")]
    assert re.search("this node is still in <.*HangingDirectory.*>: no reply within 4 s", text)


def test_log_says_that_a_node_could_not_enter_itself_in_the_discovery(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")

    class ReadOnlyDirectory(FixedDirectory):
        async def announce(self, host: str, port: int, *, leads: bool) -> None:
            raise OSError("read only")

    async def scenario(sim: Simulation) -> None:
        directory = ReadOnlyDirectory(sim.rng("directory"))
        async with ClusteredActorSystem(
            "shop", "node-1", PORT, "node-1", seed_nodes=directory, env=sim.env("node-1"), insecure=True
        ):
            await trio.sleep(5)

    simulate(scenario, 1)
    assert "this node could not enter itself in the discovery: OSError: read only" in caplog.text
    assert "lookup" not in caplog.text


def test_look_up_that_fails_when_the_node_leaves_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    class HangingDirectory(FaultyDirectory):
        async def __call__(self) -> list[tuple[str, int]]:
            await fail_when_cancelled()
            return []

        async def withdraw(self, host: str, port: int) -> None:
            await trio.sleep(0.1)
            await super().withdraw(host, port)

    async def scenario(sim: Simulation) -> None:
        directory = HangingDirectory(sim.rng("directory"))
        async with ClusteredActorSystem(
            "shop", "node-1", PORT, "node-1", seed_nodes=directory, env=sim.env("node-1"), insecure=True
        ):
            await trio.sleep(2)  # the look-up waits
            assert directory.entries
        assert not directory.entries

    simulate(scenario, 1)
    assert "this node is still in" not in caplog.text


def test_discovery_that_returns_no_addresses_does_not_end_the_node() -> None:
    """The next look-up may succeed."""
    results: list[Any] = ["node-1", [("node-1", 0)], [("node-1", PORT)]]

    async def find() -> Any:
        await trio.lowlevel.checkpoint()
        return results.pop(0) if len(results) > 1 else results[0]

    async def scenario(sim: Simulation) -> None:
        async with ClusteredActorSystem(
            "shop", "node-1", PORT, "node-1", seed_nodes=find, required_quorum=1, env=sim.env("node-1"), insecure=True
        ):
            assert len(results) == 1

    simulate(scenario, 1)
