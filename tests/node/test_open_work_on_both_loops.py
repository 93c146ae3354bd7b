"""L22: each kind of open work, in each way to end. The work is finished, or one warning counts it."""

import math
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, ClusteredActorSystem, Deregister, ServiceKey
from casty_trio.errors import AskError
from casty_trio.settings import ActorSettings
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.test_on_both_loops import create_node, running_cluster
from tests.node.test_planned_stop_on_both_loops import GRACE, node, warnings_in

pytestmark = pytest.mark.anyio

KINDS = ["message", "stash", "ask", "pipe", "chain of pipes", "task"]
PLACES = ["actor", "child", "worker"]
KEY: ServiceKey[Any] = ServiceKey("work")


@dataclass(frozen=True)
class Step:
    name: str
    reply_to: ActorRef[bool] | None = None


@dataclass
class Work:
    """One piece of work of a kind, which takes some ``seconds``, in an actor or below it."""

    kind: str
    place: str
    seconds: float = 1.0
    done: int = 0
    starts: int = 0
    started: anyio.Event = field(default_factory=anyio.Event)

    def behavior(self, name: str = "") -> Behavior[Step]:
        def parent(ctx: ActorContext[Step]) -> Behavior[Step]:
            child = ctx.spawn(Behaviors.receive(self.receive), "child")
            return Behaviors.receive(lambda ctx, step: child.tell(step))

        def setup(ctx: ActorContext[Step]) -> Behavior[Step]:
            self.starts += 1
            self.context = ctx
            own = Behaviors.receive(self.receive)
            return {"actor": own, "child": Behaviors.setup(parent), "worker": Behaviors.pool(own, 1)}[self.place]

        return Behaviors.setup(setup)

    async def finish_later(self) -> None:
        await anyio.sleep(self.seconds)
        self.done += 1

    async def receive(self, ctx: ActorContext[Step], step: Step) -> None:
        self.started.set()
        match step.name:
            case "message":
                await anyio.sleep(self.seconds)
            case "stash":
                ctx.stash.add(Step("finish"))
                ctx.timers.once("work", self.seconds, Step("unstash"))
            case "unstash":
                ctx.stash.unstash_all()
            case "ask":
                ctx.timers.once("work", self.seconds, Step("finish", step.reply_to))
            case "pipe" | "chain of pipes":
                ctx.pipe_to_self(anyio.sleep(self.seconds), lambda _: Step("finish" if step.name == "pipe" else "pipe"))
            case "task":
                ctx.start_soon(self.finish_later)
            case _:
                self.done += 1
                if step.reply_to is not None:
                    step.reply_to.tell(True)

    @asynccontextmanager
    async def askers(self) -> AsyncIterator[None]:
        async with anyio.create_task_group() as self.tasks:
            yield
            self.tasks.cancel_scope.cancel()

    async def start(self, system: ActorSystem, ref: ActorRef[Step]) -> None:
        async def ask() -> None:
            with suppress(AskError):
                await system.ask(ref, partial(Step, "ask"), timeout=1_000)

        if self.kind == "ask":
            self.tasks.start_soon(ask)
        else:
            ref.tell(Step(self.kind))
        if self.kind == "message":
            ref.tell(Step("finish"))
        await self.started.wait()
        await anyio.sleep(0.001)


def spawn(system: ActorSystem, host: str, work: Work) -> ActorRef[Step]:
    if host == "entity":
        assert isinstance(system, ClusteredActorSystem)
        system.spawn(Behaviors.sharded(work.behavior, num_shards=1), "work")
        return system.entity_ref("work", "ann")
    if host == "singleton":
        return system.spawn(Behaviors.singleton(work.behavior()), "work")
    return system.spawn(Behaviors.discoverable(work.behavior(), key=KEY) if host == "service" else work.behavior(), "work")


def lone_node() -> ClusteredActorSystem:
    return ClusteredActorSystem("shop", "127.0.0.1", 0)


def counts_in(caplog: pytest.LogCaptureFixture) -> list[int]:
    """The amount of lost work in each warning about it."""
    lines = [line for line in warnings_in(caplog) if re.search("unhandled|was cancelled|drops", line)]
    return [sum(map(int, re.findall(r"(\d+) unhandled", line) or re.findall(r"(\d+)[,)]", line))) for line in lines]


def each_work(test: Callable[..., Any]) -> Any:
    return pytest.mark.parametrize("kind", KINDS)(pytest.mark.parametrize("place", PLACES)(test))


@each_work
@pytest.mark.parametrize("host", ["system", "node", "service", "entity", "singleton"])
async def test_end_of_a_block_finishes_open_work(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, kind: str, place: str, host: str
) -> None:
    """L22."""
    work = Work(kind, place, 0.9)
    async with work.askers(), ActorSystem() if host == "system" else lone_node() as system:
        await work.start(system, spawn(system, host, work))
    assert (work.done, warnings_in(caplog)) == (1, [])
    assert anyio.current_time() < 2.5


@each_work
@pytest.mark.parametrize("host", ["system", "node", "service", "entity", "singleton"])
async def test_warning_counts_work_that_takes_too_long(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, kind: str, place: str, host: str
) -> None:
    work = Work(kind, place, 500)
    async with work.askers(), ActorSystem() if host == "system" else lone_node() as system:
        await work.start(system, spawn(system, host, work))
    assert sum(counts_in(caplog)) == (2 if kind == "message" else 1)
    if host in {"system", "node"}:
        assert len(counts_in(caplog)) == 1
        assert anyio.current_time() < GRACE + 0.01


@each_work
@pytest.mark.parametrize("ending", ["exception", "stop"])
async def test_exception_and_stop_only_warn(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, kind: str, place: str, ending: str
) -> None:
    work = Work(kind, place)
    async with work.askers():
        with suppress(KeyError):
            async with ActorSystem() as system:
                ref = spawn(system, "system", work)
                await work.start(system, ref)
                if ending == "exception":
                    raise KeyError
                await system.stop(ref)
    assert (work.done, counts_in(caplog)) == (0, [1])
    assert anyio.current_time() == (1 if kind == "message" else 0.001)


@each_work
@pytest.mark.parametrize("host", ["system", "service"])
async def test_cancellation_waits_for_nothing(autojump_clock: MockClock, kind: str, place: str, host: str) -> None:
    work = Work(kind, place)
    async with work.askers(), ActorSystem() if host == "system" else lone_node() as system:
        await work.start(system, spawn(system, host, work))
        work.tasks.cancel_scope.cancel()
    assert (work.done, anyio.current_time()) == (0, 0.001)


@each_work
async def test_leave_finishes_the_open_work_of_a_service(autojump_clock: MockClock, kind: str, place: str) -> None:
    work = Work(kind, place)
    async with work.askers(), lone_node() as system:
        await work.start(system, spawn(system, "service", work))
        await system.leave()
        assert work.done == 1


@each_work
async def test_passivation_finishes_open_work(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, kind: str, place: str
) -> None:
    work = Work(kind, place)
    async with work.askers(), lone_node() as system:
        await work.start(system, spawn(system, "entity", work))
        work.context.passivate()
        await anyio.sleep(3)
        assert (work.done, warnings_in(caplog)) == (1, [])


async def move(work: Work, host: str, leaving: ClusteredActorSystem, staying: ClusteredActorSystem) -> None:
    ref = spawn(leaving, host, work)
    await leaving.ask(ref, partial(Step, "finish"))
    spawn(staying, host, work)
    await staying.wait_for(2)
    work.done = 0
    work.started = anyio.Event()
    await work.start(leaving, ref)
    await leaving.leave()


@each_work
@pytest.mark.parametrize("host", ["entity", "singleton"])
def test_move_finishes_open_work(caplog: pytest.LogCaptureFixture, kind: str, place: str, host: str) -> None:
    async def scenario(sim: Simulation) -> None:
        work = Work(kind, place)
        async with work.askers(), node(sim, "a") as a, node(sim, "b") as b:
            await move(work, host, a, b)
        assert (work.done, counts_in(caplog)) == (1, [])

    simulate(scenario, seed=1)


@pytest.mark.parametrize("kind", KINDS)
async def test_move_over_a_real_connection_finishes_the_open_work_of_a_child(kind: str) -> None:
    work = Work(kind, "child", 0.2)
    async with work.askers(), running_cluster(1) as [leaving], create_node("other", leaving) as staying:
        await move(work, "entity", leaving, staying)
        assert work.done == 1


@pytest.mark.parametrize("place", ["child", "worker"])
@pytest.mark.parametrize("host", ["service", "entity", "singleton"])
def test_old_endless_task_delays_no_leave(caplog: pytest.LogCaptureFixture, place: str, host: str) -> None:
    async def scenario(sim: Simulation) -> None:
        work = Work("task", place, math.inf)
        async with node(sim, "a") as a, node(sim, "b") as b:
            await work.start(a, spawn(a, host, work))
            spawn(b, host, work)
            await anyio.sleep(GRACE)
            with anyio.fail_after(1):
                await a.leave()
        assert not counts_in(caplog)

    simulate(scenario, seed=1)


def test_rebalance_moves_entities_whose_children_have_endless_tasks() -> None:
    async def scenario(sim: Simulation) -> None:
        work = Work("task", "child", math.inf)
        async with node(sim, "a") as a:
            a.spawn(Behaviors.sharded(work.behavior, num_shards=2), "work")
            for number in range(8):
                await work.start(a, a.entity_ref("work", str(number)))
            async with node(sim, "b") as b:
                b.spawn(Behaviors.sharded(work.behavior, num_shards=2), "work")
                await anyio.sleep(15)
                for number in range(8):
                    await a.ask(a.entity_ref("work", str(number)), partial(Step, "finish"))
                assert work.starts > 8

    simulate(scenario, seed=1)


async def test_service_that_a_hook_deregisters_is_drained_even_after_an_exception(autojump_clock: MockClock) -> None:
    work = Work("message", "actor")
    with suppress(KeyError):
        async with lone_node() as system:
            ref = spawn(system, "service", work)
            system.on_shutdown("before-leave", lambda: system.receptionist.tell(Deregister(KEY, ref)))
            await work.start(system, ref)
            raise KeyError
    assert work.done == 1


async def test_slow_plain_handler_does_not_prolong_the_stop_of_a_busy_entity(autojump_clock: MockClock) -> None:
    async def seconds_to_stop(*, has_plain: bool) -> float:
        async with lone_node() as system:
            entity = Work("message", "actor", 500)
            await entity.start(system, spawn(system, "entity", entity))
            if has_plain:
                plain = Work("message", "actor", 500)
                await plain.start(system, system.spawn(plain.behavior()))
            started = anyio.current_time()
        return anyio.current_time() - started

    assert await seconds_to_stop(has_plain=True) == pytest.approx(await seconds_to_stop(has_plain=False))


@pytest.mark.parametrize("kind", KINDS)
async def test_infinite_grace_waits_for_all_work(autojump_clock: MockClock, kind: str) -> None:
    work = Work(kind, "worker", 8)
    async with work.askers(), ActorSystem(settings=ActorSettings(grace=math.inf)) as system:
        await work.start(system, spawn(system, "system", work))
    assert work.done == 1
