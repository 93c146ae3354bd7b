"""Daemons: a fixed number of workers, each of which runs on exactly one node without any message."""

import math
import zlib
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Settings, ShardEnvelope
from casty_trio._base.errors import ShardCountError
from casty_trio._base.refs.entity import MAX_DAEMONS, shard_of
from casty_trio.cluster import DaemonsRef, daemon_id
from casty_trio.errors import SettingsError, UnknownActorError, UnsupportedTypeError
from casty_trio.settings import EntitySettings
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import PORT, Cluster, cluster, run
from tests.helpers.internals import shard_homes
from tests.sim.shop import assert_no_message_lost, make_client

THREE = ("n1", "n2", "n3")
COUNT = 6


@dataclass(frozen=True)
class GetWorker:
    """Requests the index of the worker and its node."""

    reply_to: ActorRef[tuple[int, str]]


@dataclass(frozen=True)
class End:
    """Stops the worker, with a failure or without."""

    fail: bool = False


@dataclass(frozen=True)
class Close:
    """The stop message."""


Msg = GetWorker | End | Close


class WorkerLog:
    """The nodes on which workers run and have run.

    Attributes:
        running: the nodes on which each worker runs.
        started: time, worker and node of each start.
        closed: the workers that have received the stop message.

    Parameters:
        time_to_save: the seconds for which a worker waits for another actor when it has received the stop message.
    """

    def __init__(self, time_to_save: float = 0.0) -> None:
        self._time_to_save = time_to_save
        self.running: dict[int, list[str]] = {index: [] for index in range(COUNT)}
        self.started: list[tuple[float, int, str]] = []
        self.closed: list[int] = []

    def factory(self, node: str) -> Callable[[int, int], Behavior[Msg]]:
        """The factory of the workers of a node."""

        def worker(index: int, count: int) -> Behavior[Msg]:
            assert count == COUNT

            def set_up(_: ActorContext[Any]) -> None:
                self.running[index].append(node)
                self.started.append((trio.current_time(), index, node))
                if len(self.running[index]) > 1:
                    pytest.fail(f"S1: worker {index} runs on {self.running[index]}")  # the actor does not handle it

            def end(_: ActorContext[Any]) -> None:
                self.running[index].remove(node)

            async def save(_: object, reply_to: ActorRef[str]) -> None:
                await trio.sleep(self._time_to_save)
                reply_to.tell("saved")

            async def receive(ctx: ActorContext[Any], message: Msg) -> Behavior[Msg]:
                match message:
                    case GetWorker(reply_to):
                        assert ctx.entity_info.entity_id == daemon_id(index, count)
                        assert ctx.entity_info.shard == index
                        reply_to.tell((index, node))
                    case End(fail=True):
                        raise ValueError("worn out")
                    case _:
                        if isinstance(message, Close):
                            self.closed.append(index)
                            assert await ctx.ask(ctx.spawn(Behaviors.receive(save)), lambda r: r) == "saved"
                        return Behaviors.stopped()
                return Behaviors.same()

            return Behaviors.with_lifecycle(Behaviors.receive(receive), pre_start=set_up, post_stop=end)

        return worker

    @property
    def worker_counts(self) -> dict[str, int]:
        """The number of workers on each node. Fails unless each worker runs exactly once."""
        assert all(len(nodes) == 1 for nodes in self.running.values()), self.running
        return dict(Counter(nodes[0] for nodes in self.running.values()))

    def start_times(self, index: int) -> list[float]:
        """The times at which a worker was started."""
        return [at for at, each, _ in self.started if each == index]


Refs = dict[str, DaemonsRef[Msg]]


@asynccontextmanager
async def daemon_cluster(
    sim: Simulation, log: WorkerLog, *names: str, daemons: dict[str, Any] | None = None, **keywords: Any
) -> AsyncIterator[tuple[Cluster, Refs]]:
    """A cluster of these nodes, oldest first, with the daemons on each of them."""
    refs: Refs = {}

    def on_start(system: ClusteredActorSystem) -> None:
        given = {"count": COUNT, **(daemons or {})}
        refs[system.node_id] = system.spawn(Behaviors.daemons(log.factory(system.node_id), **given), "workers")

    async with cluster(sim, on_start=on_start, **keywords) as nodes:
        for number, name in enumerate(names, 1):
            nodes.start(name)
            await nodes.wait_formed(*names[:number])
        await trio.sleep(8)
        yield nodes, refs
        for system in nodes.systems.values():
            assert_no_message_lost(system)


async def assert_all_reply(nodes: Cluster, refs: Refs) -> None:
    """Assert that each worker replies to asks from each node."""
    for name, system in nodes.systems.items():
        for index in range(COUNT):
            found, _ = await system.ask(refs[name].worker(index), GetWorker)
            assert found == index


def test_daemons_are_spread_evenly_without_a_message() -> None:
    """S1, S4: each worker runs once, and replies to each node and a client."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE) as (nodes, refs):
            assert log.worker_counts == {"n1": 2, "n2": 2, "n3": 2}
            await assert_all_reply(nodes, refs)
            system, ref = nodes.systems["n1"], refs["n3"]
            assert ref.count == COUNT
            assert system.entity_ref("workers", daemon_id(4, COUNT)) == refs["n1"].worker(4)
            found: tuple[int, str] = await system.ask(refs["n1"], lambda r: ShardEnvelope(daemon_id(4, COUNT), GetWorker(r)))
            assert found[0] == 4
            async with make_client(sim, contacts=[("n1", PORT)]) as client:
                workers: ActorRef[ShardEnvelope[Msg]] = client.entity_ref("workers", num_shards=COUNT)
                for index in range(COUNT):
                    found = await client.ask(workers, lambda r, i=index: ShardEnvelope(daemon_id(i, COUNT), GetWorker(r)))
                    assert found[0] == index
            before = list(log.started)
            await trio.sleep(60)
            assert log.started == before, "no worker moves or starts while the members stay the same"

    run(scenario)


def test_single_node_runs_all_daemons() -> None:
    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, "n1") as (nodes, refs):
            assert log.worker_counts == {"n1": COUNT}
            await assert_all_reply(nodes, refs)

    run(scenario)


def test_daemons_of_a_crashed_node_start_on_others() -> None:
    """S3: never two instances of a worker at the same time."""
    for seed, crashed in enumerate(THREE):

        async def scenario(sim: Simulation, crashed: str = crashed) -> None:
            log = WorkerLog()
            async with daemon_cluster(sim, log, *THREE) as (nodes, refs):
                for hosts in log.running.values():
                    if hosts == [crashed]:
                        hosts.clear()
                sim.host(crashed).crash()
                survivors = tuple(name for name in THREE if name != crashed)
                await nodes.wait_ended(crashed)
                await nodes.wait_formed(*survivors)
                await trio.sleep(10)
                assert log.worker_counts == dict.fromkeys(survivors, 3)
                await assert_all_reply(nodes, refs)

        run(scenario, seed)


def test_daemons_move_in_a_rolling_restart() -> None:
    """S2: each worker receives the stop message before it starts elsewhere. Nodes that join get their share."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE, daemons={"stop_message": Close()}) as (nodes, refs):
            seeds = [(name, PORT) for name in THREE]  # with itself as the only seed, n1 would found a cluster of its own
            for name in THREE:
                log.closed.clear()
                stopping = {index for index, hosts in log.running.items() if hosts == [name]}
                sim.host(name).terminate()
                await nodes.wait_ended(name)
                assert set(log.closed) >= stopping
                await trio.sleep(5)
                assert name not in log.worker_counts
                del nodes.errors[name]
                nodes.start(name, seed_nodes=seeds)
                await nodes.wait_formed(*THREE)
                await trio.sleep(10)
                assert log.worker_counts == {"n1": 2, "n2": 2, "n3": 2}
            await assert_all_reply(nodes, refs)

    run(scenario)


def test_daemons_survive_a_partition() -> None:
    """C6: the workers of the smaller side stop before the other side starts them."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE, on_downed="rejoin") as (nodes, refs):
            nodes.split(("n1",), ("n2", "n3"))
            await trio.sleep(30)
            assert log.worker_counts == {"n2": 3, "n3": 3}
            nodes.heal(("n1",), ("n2", "n3"))
            await nodes.wait_formed(*THREE, within=60)
            await trio.sleep(10)
            assert log.worker_counts == {"n1": 2, "n2": 2, "n3": 2}
            await assert_all_reply(nodes, refs)

    run(scenario)


def test_failed_daemon_restarts_with_growing_delay() -> None:
    """The delay grows from `min_restart_delay` to `max_restart_delay` seconds, and starts again from `min_restart_delay`
    after a long run.
    """
    settings = Settings(entities=EntitySettings(min_restart_delay=2.0, max_restart_delay=5.0))

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE, settings=settings) as (_, refs):
            for expected in (2.0, 4.0, 5.0):
                failed_at = trio.current_time()
                refs["n1"].worker(0).tell(End(fail=True))
                await trio.sleep(7)
                assert log.start_times(0)[-1] - failed_at == pytest.approx(expected, rel=0.25, abs=0.1)
            await trio.sleep(20)
            failed_at = trio.current_time()
            refs["n1"].worker(0).tell(End(fail=True))
            await trio.sleep(7)
            assert log.start_times(0)[-1] - failed_at == pytest.approx(2.0, rel=0.25, abs=0.1)

    run(scenario)


@pytest.mark.parametrize("pause", [3.0, math.inf])
def test_stopped_daemon_restarts_after_keep_alive(pause: float) -> None:
    """The next message starts it earlier."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE, daemons={"keep_alive": pause}) as (nodes, refs):
            worker, started_at, before = refs["n2"].worker(5), trio.current_time(), len(log.start_times(5))
            worker.tell(End())
            await trio.sleep(20)
            if pause < math.inf:
                assert log.start_times(5)[before:] == pytest.approx([started_at + pause], abs=0.1)
            else:
                assert log.running[5] == []
            worker.tell(End())
            await trio.sleep(0.5)
            starts = len(log.start_times(5))
            assert (await nodes.systems["n2"].ask(worker, GetWorker))[0] == 5
            assert len(log.start_times(5)) == starts + 1, "a message starts the worker immediately"
            await trio.sleep(20)
            assert len(log.start_times(5)) == starts + 1, "the worker is not started twice"

    run(scenario)


def test_daemon_starts_again_when_its_move_is_cancelled() -> None:
    """S2: it has stopped only for the move, so `keep_alive` does not matter."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog(time_to_save=0.5)
        async with daemon_cluster(sim, log, "n1", daemons={"keep_alive": math.inf, "stop_message": Close()}) as (nodes, _):
            nodes.start("n2")
            await nodes.wait_formed("n1", "n2")
            await trio.sleep(60)
            assert log.closed
            assert log.worker_counts == {"n1": 3, "n2": 3}

    run(scenario)


def test_new_coordinator_does_not_restart_finished_daemons() -> None:
    """With `keep_alive=math.inf`, only workers that move run once more."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE, daemons={"keep_alive": math.inf}) as (nodes, refs):
            for index in range(COUNT):
                refs["n1"].worker(index).tell(End())
            await trio.sleep(10)
            log.started.clear()
            await nodes.systems["n1"].leave()
            await trio.sleep(60)
            assert len(log.started) == 2

    run(scenario)


def test_daemons_run_only_on_hosts_with_the_role() -> None:
    """Proxies route messages and run no workers."""

    async def scenario(sim: Simulation) -> None:
        log, refs = WorkerLog(), Refs()

        def on_start(system: ClusteredActorSystem) -> None:
            behavior = Behaviors.daemons(log.factory(system.node_id), COUNT, role="work", proxy=system.node_id == "n3")
            refs[system.node_id] = system.spawn(behavior, "workers")

        async with cluster(sim, on_start=on_start) as nodes:
            nodes.start("n1")
            nodes.start("n2", "n3", "n4", roles={"work"})
            await nodes.wait_formed("n1", "n2", "n3", "n4")
            await trio.sleep(8)
            assert log.worker_counts == {"n2": 3, "n4": 3}
            await assert_all_reply(nodes, refs)

    run(scenario)


def test_unknown_worker_id_raises_and_starts_nothing() -> None:
    """Only `daemon_id` makes valid ids."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE) as (nodes, refs):
            system = nodes.systems["n2"]
            for wrong in ("3", "x~1", f"~{COUNT}", "~-1", "~02", f"{daemon_id(2, COUNT)}0", f" {daemon_id(2, COUNT)}"):
                with pytest.raises(UnknownActorError, match="daemon_id"):
                    await system.ask(refs["n2"], lambda r, i=wrong: ShardEnvelope(i, GetWorker(r)))
            for index in (-1, COUNT, "1", True):
                with pytest.raises(SettingsError, match="index"):
                    refs["n2"].worker(index)  # type: ignore[arg-type]
            assert len(log.started) == len({each for _, each, _ in log.started}) + 4, "the asks start no worker"

    run(scenario)


def test_daemons_move_when_a_node_stops_the_type() -> None:
    """The node can spawn them again."""

    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, *THREE) as (nodes, refs):
            system = nodes.systems["n3"]
            await system.stop(refs["n3"])
            await trio.sleep(10)
            assert log.worker_counts == {"n1": 3, "n2": 3}
            assert await system.ask(refs["n3"].worker(0), GetWorker)  # on another node
            refs["n3"] = system.spawn(Behaviors.daemons(log.factory("n3"), COUNT), "workers")
            await trio.sleep(10)
            assert log.worker_counts == {"n1": 2, "n2": 2, "n3": 2}
            await assert_all_reply(nodes, refs)

    run(scenario)


def test_node_with_another_daemon_count_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        log = WorkerLog()
        async with daemon_cluster(sim, log, "n1", "n2") as (nodes, _):
            nodes.start("n3", on_start=lambda system: None)
            await nodes.wait_formed(*THREE)
            system = nodes.systems["n3"]
            other = system.spawn(Behaviors.daemons(log.factory("n3"), COUNT + 1), "workers")
            await trio.sleep(5)
            with pytest.raises(ShardCountError):
                await system.ask(other.worker(0), GetWorker)
            assert log.worker_counts == {"n1": 3, "n2": 3}

    run(scenario)
    reason = f"others have it with {COUNT} workers and no role, and so has its coordinator"
    text = f"this node cannot host 'workers' with {COUNT + 1} workers and no role: {reason}"
    assert f"n3: {text}; its workers start here when the last of the others has left" in caplog.messages


@dataclass(frozen=True)
class TakeJob:
    """Requests the next job; None if there is none."""

    reply_to: ActorRef[int | None]


def test_daemons_that_fetch_jobs_by_a_timer_move_without_losing_one() -> None:
    """S2: as the documentation recommends."""
    jobs, done = deque(range(200)), list[tuple[int, str]]()

    def reply(_: object, message: TakeJob) -> None:
        message.reply_to.tell(jobs.popleft() if jobs else None)

    def on_start(system: ClusteredActorSystem) -> None:
        queue = system.spawn(Behaviors.singleton(Behaviors.receive(reply)), "queue")

        async def fetch(ctx: ActorContext[str], _: str) -> None:
            job: int | None = await ctx.ask(queue, TakeJob)
            if job is not None:
                await trio.sleep(0.5)
                done.append((job, system.node_id))
            ctx.timers.once("next", 1.0 if job is None else 0.0, "fetch")

        def worker(index: int, count: int) -> Behavior[str]:
            def start(ctx: ActorContext[str]) -> Behavior[str]:
                ctx.timers.once("next", 0.0, "fetch")
                return Behaviors.receive(fetch)

            return Behaviors.setup(start)

        system.spawn(Behaviors.daemons(worker, 4), "workers")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=on_start) as nodes:
            await nodes.form("n1")
            await trio.sleep(5)
            nodes.start("n2")
            await trio.sleep(40)
            assert Counter(home.node_id for home in shard_homes(nodes.systems["n1"], "workers") if home) == {
                "n1": 2,
                "n2": 2,
            }
            assert sorted(job for job, _ in done) == list(range(200))
            assert {node for _, node in done} == {"n1", "n2"}

    run(scenario)


def test_daemons_without_a_message_type_are_rejected() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            with pytest.raises(UnsupportedTypeError, match="workers"):
                nodes.systems["n1"].spawn(Behaviors.daemons(lambda index, count: Behaviors.ignore(), 2), "workers")

    run(scenario)


@pytest.mark.parametrize("count", [1, 2, 7, 100, 1_000, MAX_DAEMONS])
def test_each_daemon_has_a_shard_of_its_own(count: int) -> None:
    """S4: so the numbers of workers on two members differ by one at most."""
    assert [shard_of(daemon_id(index, count), count) for index in range(count)] == list(range(count))


@pytest.mark.parametrize("entity_id", ["3", "~", "~-3", "a~3", "~3a", "~3\n", "~\N{SUPERSCRIPT TWO}", "~10000"])
def test_id_that_only_resembles_that_of_a_daemon_names_no_shard(entity_id: str) -> None:
    assert shard_of(entity_id, 1_000) == zlib.crc32(entity_id.encode()) % 1_000


@pytest.mark.parametrize(
    ("index", "count", "text"),
    [
        (4, 4, "0 to 3, not 4"),
        (-1, 4, "0 to 3, not -1"),
        (True, 4, "not True"),
        (0, 0, "1 to 10000, not 0"),
        ("0", 1, "not '0'"),
    ],
)
def test_daemon_id_rejects_invalid_arguments(index: Any, count: Any, text: str) -> None:
    with pytest.raises(SettingsError, match=text):
        daemon_id(index, count)
