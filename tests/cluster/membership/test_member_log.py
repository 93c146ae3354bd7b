"""Log messages about members: normal operation logs no warnings, and each failure is logged once."""

import errno
import logging

import pytest
import trio
from anyio.abc import ByteStream

from casty_trio import Behaviors, ClusteredActorSystem
from casty_trio.cluster import KeepOldest
from casty_trio.errors import NodeDownedError, WaitTimeoutError
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.sim.shop import cart

NAMES = tuple(f"n{number}" for number in range(6))


def host_carts(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(cart, num_shards=12), "cart")


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def lines(caplog: pytest.LogCaptureFixture, node: str, *words: str) -> list[str]:
    """Return the messages of a node that contain all these words."""
    return [line for line in caplog.messages if line.startswith(f"{node}: ") and all(word in line for word in words)]


@pytest.fixture(autouse=True)
def _log_info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "casty_trio")


def test_normal_start_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NAMES) as nodes:
            for name in NAMES:
                nodes.start(name, on_start=host_carts)
                await trio.sleep(0.4)
            await nodes.wait_formed(*NAMES)
            await trio.sleep(10)

    run(scenario)
    assert warnings(caplog) == []
    assert len([line for line in caplog.messages if "formed a new cluster 'shop'" in line]) == 1
    assert any("6 of 6 members are up" in line for line in lines(caplog, "n5"))
    assert len([line for line in caplog.messages if "now coordinates the 12 shards of 'cart'" in line]) == 1


def test_restart_of_one_node_after_the_other_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    names = NAMES[:3]

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *names) as nodes:
            await nodes.form(*names, on_start=host_carts)
            await trio.sleep(5)
            for name in names:
                sim.host(name).terminate()
                await nodes.wait_ended(name)
                await trio.sleep(3)
                del nodes.errors[name]
                nodes.start(name, on_start=host_carts)
                await nodes.wait_formed(*names)
                await trio.sleep(5)

    run(scenario)
    assert warnings(caplog) == []
    assert len(lines(caplog, "n2", "n0 is leaving")) == len(lines(caplog, "n2", "n0 left the cluster")) == 1
    assert any("the 12 shards of 'cart': 6 on n1, 6 on n2" in line for line in caplog.messages)


def test_node_without_enough_seeds_logs_which_are_missing(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NAMES[:4]) as nodes:
            nodes.start("n0", "n1")
            await trio.sleep(50)
            assert warnings(caplog) == []
            await trio.sleep(50)

    run(scenario)
    reports = lines(caplog, "n0", "2 of 4", "n2:2000", "n3:2000")
    assert len(reports) == 2
    assert warnings(caplog) == [line for line in caplog.messages if "in no cluster after" in line]
    assert len(warnings(caplog)) == 2


def test_timeout_of_wait_for_names_the_missing_seeds() -> None:
    """The log does not help at that time, because its first warning comes after a minute."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n0", "n1") as nodes:
            nodes.start("n0")
            system = await nodes.wait_started("n0")
            with pytest.raises(WaitTimeoutError, match=r"n0 has joined none: its seeds: .* missing: n1:2000"):
                await system.wait_for(2, timeout=10)

    run(scenario)


def test_timeout_of_wait_for_does_not_blame_the_seeds_if_they_refuse_the_node() -> None:
    async def scenario(sim: Simulation) -> None:
        def node(host: str) -> ClusteredActorSystem:
            return ClusteredActorSystem("s", host, 1, "same-id", env=sim.env(host), seed_nodes=[("a", 1)], insecure=True)

        async with node("a") as first:
            await first.wait_for(1)
            async with node("b") as second:
                with pytest.raises(WaitTimeoutError, match="why it was refused"):
                    await second.wait_for(2, timeout=10)

    run(scenario)


@pytest.mark.parametrize(("seconds", "start"), [(20, "n0: ends in no cluster after 20 s"), (70, "n0: in no cluster after")])
def test_node_that_is_stopped_while_it_waits_for_seeds_warns_once(
    seconds: float, start: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n0", "n1") as nodes:
            nodes.start("n0")
            await trio.sleep(seconds)
            sim.host("n0").terminate()
            await nodes.wait_ended("n0")

    run(scenario)
    [warning] = warnings(caplog)
    assert warning.startswith(start)
    assert "missing: n1:2000" in warning


def test_node_that_has_joined_after_a_wait_for_seeds_stops_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n0", "n1") as nodes:
            nodes.start("n0")
            await trio.sleep(20)
            nodes.start("n1")
            await nodes.wait_formed("n0", "n1")
            sim.host("n0").terminate()
            await nodes.wait_ended("n0")

    run(scenario)
    assert lines(caplog, "n0", "waiting for seeds")
    assert warnings(caplog) == []


@pytest.mark.parametrize(
    ("found", "reason"), [([], "has found no node"), ([("n0", 2_000)], "1 of 1 are running, and 2 are needed")]
)
def test_node_logs_that_its_discovery_finds_too_few_nodes(
    found: list[tuple[str, int]], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def find() -> list[tuple[str, int]]:
        await trio.lowlevel.checkpoint()
        return found

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            nodes.start("n0", seed_nodes=find, required_quorum=2)
            await trio.sleep(10)

    run(scenario)
    assert reason in lines(caplog, "n0", "waiting for seeds")[-1]


def test_node_does_not_log_that_it_waits_for_seeds_if_enough_are_running(caplog: pytest.LogCaptureFixture) -> None:
    """With a discovery, nodes wait for three seconds although all are running."""
    names = NAMES[:4]

    async def find() -> list[tuple[str, int]]:
        return [(name, 2_000) for name in names]

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *names) as nodes:
            await nodes.form(*names, seed_nodes=find, required_quorum=3)

    run(scenario)
    assert not [line for line in caplog.messages if "waiting for seeds" in line]


def test_log_says_why_a_seed_refuses_the_node(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n0", "n1") as nodes:
            nodes.start("n0", secret=bytes(range(32)))
            nodes.start("n1", secret=bytes(range(1, 33)))
            await trio.sleep(5)

    run(scenario)
    assert "missing: n1:2000 (authentication: " in lines(caplog, "n0", "waiting for seeds")[-1]


def test_killed_process_is_detected_soon_at_a_host_name_with_several_addresses(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(sim: Simulation) -> None:
        connect = sim.network.connect

        async def connect_to_each_address(node: str, host: str, port: int) -> ByteStream:
            try:
                return await connect(node, host, port)
            except ConnectionRefusedError as error:  # anyio raises such errors
                causes = [OSError(errno.EADDRNOTAVAIL, "this machine has no IPv6"), error, error]
                raise OSError("All connection attempts failed") from ExceptionGroup("multiple attempts", causes)

        monkeypatch.setattr(sim.network, "connect", connect_to_each_address)
        async with cluster(sim, *NAMES[:3]) as nodes:
            await nodes.form(*NAMES[:3])
            sim.host("n2").crash(reset=True)
            await trio.sleep(2)

    run(scenario)
    assert any(lines(caplog, node, "n2", "is unreachable: Connection refused") for node in ("n0", "n1"))


def test_last_line_of_a_node_says_that_it_has_stopped(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            sim.host("n1").terminate()
            await nodes.wait_ended("n1")

    run(scenario)
    assert caplog.messages[-1] == "n1: stopped"


def test_node_that_stops_without_a_cluster_does_not_log_that_it_has_left_one(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            nodes.start("n1")
            await nodes.wait_started("n1")
            sim.host("n1").terminate()
            await nodes.wait_ended("n1")

    run(scenario)
    assert "n1: stops before it has joined a cluster" in caplog.messages
    assert not lines(caplog, "n1", "leaving the cluster")
    assert not lines(caplog, "n1", "left the cluster")


def test_kill_is_logged_once_on_each_node(caplog: pytest.LogCaptureFixture) -> None:
    names = NAMES[:3]

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *names) as nodes:
            await nodes.form(*names, on_start=host_carts)
            await trio.sleep(5)
            caplog.clear()
            sim.host("n2").crash()
            await nodes.wait_formed("n0", "n1")
            await trio.sleep(5)

    run(scenario)
    for node in ("n0", "n1"):
        unreachable, down, removed = lines(caplog, node, "n2")[:3]
        assert "n2 at n2:2000 is unreachable" in unreachable
        assert "downing n2" in down or "n2 was declared down by another member" in down
        assert "n2 was removed from the cluster; 2 of 2 members are up" in removed
    assert len(warnings(caplog)) == 4
    assert any(
        "split-brain resolver: 2 of 3 members reachable, keeping this side; downing n2" in line for line in caplog.messages
    )
    assert len([line for line in caplog.messages if "the 12 shards of 'cart': 6 on n0, 6 on n1" in line]) == 1


def test_node_logs_that_its_entities_pause_while_half_of_the_members_are_silent(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n0", downing=KeepOldest()) as nodes:
            await nodes.form("n0")
            nodes.start("n1")
            await nodes.wait_formed("n0", "n1")
            await trio.sleep(5)
            sim.host("n1").pause()
            await nodes.wait_formed("n0")
            sim.host("n1").resume()
            assert isinstance(await nodes.wait_ended("n1"), NodeDownedError)

    run(scenario)
    assert [line for line in caplog.messages if "entities and singletons" in line] == [
        "n0: too few members reply, so this node may have been removed: its entities and singletons pause",
        "n0: the entities and singletons of this node continue",
    ]
