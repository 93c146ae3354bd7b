"""L21: pools of workers, from `Behaviors.pool`; and ``ctx.children``."""

from typing import Any

import anyio
import pytest

from casty_trio import (
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Directive,
    Mailbox,
    OneForOneStrategy,
    ServiceKey,
)
from casty_trio.errors import ActorFailedError, ActorStoppedError, AskTimeoutError, MailboxFullError, SettingsError
from casty_trio.events import ActorFailed, DeadLetter
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Gated, Get, ask_into, counter, hung, silent
from tests.actors.supervised_actors import checked_system, collect_events, scripted_actor

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

KINDS = ["handler", "task", "supervised"]


def worker(log: list[Any], kind: str = "handler") -> Behavior[Any]:
    """Raises the error of `Fail`, sleeps for floats, and logs each message that it has finished."""

    async def receive(ctx: Ctx, message: Any) -> None:
        if isinstance(message, Fail):
            raise message.error
        if isinstance(message, float):
            await anyio.sleep(message)
        log.append(message)

    async def run(ctx: Ctx, mailbox: Any) -> None:
        async for message in mailbox:
            await receive(ctx, message)

    behavior = Behaviors.task(run) if kind == "task" else Behaviors.receive(receive)
    return Behaviors.supervise(behavior, OneForOneStrategy()) if kind == "supervised" else behavior


@pytest.mark.parametrize("kind", KINDS)
async def test_slow_message_delays_no_other_while_a_worker_is_idle(kind: str) -> None:
    log: list[Any] = []
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(worker(log, kind), 2))
        for message in [3.0, *range(20)]:
            pool.tell(message)
        await wait_all_tasks_blocked()
        assert log == list(range(20))


@pytest.mark.parametrize("kind", KINDS)
async def test_failing_worker_loses_only_its_current_message(kind: str) -> None:
    log: list[Any] = []
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(worker(log, kind), 2))
        for number in range(20):
            pool.tell(Fail(ValueError()))
            pool.tell(number)
        await wait_all_tasks_blocked()
        assert sorted(log) == list(range(20))
        assert system.report().actors == 3


async def test_stash_of_a_failed_worker_goes_back_to_the_pool() -> None:
    """L21."""
    log: list[Any] = []
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(scripted_actor(log), 1))
        for message in [lambda ctx: ctx.stash.add(1), lambda ctx: ctx.stash.add(2), ValueError(), 3]:
            pool.tell(message)
    assert log == [1, 2, 3]


@pytest.mark.parametrize("stash", ["unused", "filled", "unstashed"])
async def test_message_for_a_worker_itself_goes_to_no_other(stash: str) -> None:
    """L21. The pool and the worker get the very same object."""
    log: list[Any] = []

    def receive(ctx: Ctx, message: str) -> None:
        log.append(message)
        if len(log) == 1:
            ctx.self.tell(message)
            if stash != "unused":
                ctx.stash.add("a changed copy")
            if stash == "unstashed":
                ctx.stash.unstash_all()
            raise ValueError

    async with checked_system() as system:
        dead = collect_events(system, DeadLetter)
        system.spawn(Behaviors.pool(Behaviors.receive(receive), 2)).tell("tick")
        await anyio.sleep(1)
    assert log == (["tick"] if stash == "unused" else ["tick", "a changed copy"])
    assert [each.message for each in dead] == ["tick"]


def host(system: ClusteredActorSystem, place: str, pool: Behavior[Any], **options: Any) -> ActorRef[str]:
    if place == "singleton":
        return system.spawn(Behaviors.singleton(pool, **options), "pool")

    def entity(entity_id: str) -> Behavior[str | float]:
        return pool

    entities: Behavior[Any] = Behaviors.sharded(entity, extract_entity_id=lambda _: "one", **options)
    return system.spawn(entities, "pool")


@pytest.mark.parametrize("place", ["singleton", "entity"])
@pytest.mark.parametrize("kind", ["plain", "failing", "nested"])
async def test_each_worker_gets_the_stop_message(place: str, kind: str) -> None:
    """L21."""
    delays = [1, 2, 3, 8]
    saved: list[str] = []

    async def receive(ctx: Ctx, message: str) -> Behavior[str]:
        if message != "stop":
            return Behaviors.same()
        await anyio.sleep(delays.pop() / 4)
        saved.append(ctx.self.path)
        if kind == "failing":
            raise ValueError
        return Behaviors.stopped()

    saver = Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy())
    pool = Behaviors.pool(Behaviors.pool(saver, 2), 2) if kind == "nested" else Behaviors.pool(saver, 4)
    async with ClusteredActorSystem("shop", "127.0.0.1", 0) as system:
        host(system, place, pool, stop_message="stop").tell("row")
        await anyio.sleep(5)
        started = anyio.current_time()
    assert len(saved) == len(set(saved)) == 4
    assert anyio.current_time() - started < 3


@pytest.mark.parametrize("kind", KINDS)
async def test_handler_timeout_applies_to_each_worker(kind: str) -> None:
    log: list[Any] = []
    async with ClusteredActorSystem("shop", "127.0.0.1", 0) as system:
        pool: ActorRef[Any] = host(system, "entity", Behaviors.pool(worker(log, kind), 2), handler_timeout=1)
        for message in [100.0, 100.0, "next"]:
            pool.tell(message)
        await anyio.sleep(5)
        assert log == ["next"]


async def test_worker_that_stops_is_replaced() -> None:
    log: list[Any] = []
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(scripted_actor(log), 1))
        pool.tell(Behaviors.stopped())
        pool.tell("next")
    assert log == ["next"]


async def test_worker_that_cannot_start_is_replaced_with_a_back_off() -> None:
    recovers_at = anyio.current_time() + 20

    def connect(ctx: Ctx) -> Behavior[Any]:
        if anyio.current_time() < recovers_at:
            raise ConnectionError
        return counter(7)

    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        pool = system.spawn(Behaviors.pool(Behaviors.setup(connect), 1))
        assert await system.ask(pool, Get, timeout=40) == 7
        assert len(failures) <= 10


async def test_worker_that_only_stashes_before_it_fails_is_replaced_with_a_back_off() -> None:
    async def connect() -> None:
        await anyio.sleep(0.01)
        raise ConnectionError

    def connecting(ctx: Ctx) -> Behavior[Any]:
        ctx.pipe_to_self(connect())
        return Behaviors.receive(lambda ctx, message: ctx.stash.add(message))

    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        pool = system.spawn(Behaviors.pool(Behaviors.setup(connecting), 1))
        pool.tell("waits")
        await anyio.sleep(1)
        await system.stop(pool)
    assert 2 <= len(failures) <= 6


async def test_escalation_restarts_a_supervised_pool_with_its_mailbox() -> None:
    log: list[Any] = []
    escalating = Behaviors.supervise(worker(log), OneForOneStrategy(decider=lambda _: Directive.escalate))
    async with checked_system() as system:
        pool = system.spawn(Behaviors.supervise(Behaviors.pool(escalating, 3), OneForOneStrategy()))
        for message in [Fail(ValueError()), *range(10)]:
            pool.tell(message)
        await wait_all_tasks_blocked()
        assert sorted(log) == list(range(10))
        assert system.report().actors == 4


async def test_failure_of_a_worker_fails_its_ask() -> None:
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(counter(), 2))
        with pytest.raises(ActorFailedError, match="oops"):
            await system.ask(pool, lambda reply_to: Fail(ValueError("oops"), reply_to))


async def test_watched_ask_fails_when_its_worker_stops() -> None:
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(scripted_actor([]), 2))
        with pytest.raises(ActorStoppedError):
            await system.ask(pool, lambda _: Behaviors.stopped(), watch=True)


async def test_ask_that_times_out_in_the_mailbox_reaches_no_worker() -> None:
    log: list[Any] = []
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(worker(log), 1))
        pool.tell(2.0)
        with pytest.raises(AskTimeoutError, match="waited in the mailbox"):
            await system.ask(pool, Get, timeout=1)
        await anyio.sleep(2)
    assert log == [2.0]


async def test_send_waits_while_the_workers_are_busy_and_the_mailbox_is_full() -> None:
    gated = Gated()
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(gated.behavior, 2), mailbox=Mailbox(3))
        with anyio.move_on_after(1):
            for number in range(10):
                await pool.send(number)
        gated.gate.set()
    assert sorted(gated.handled) == list(range(5))


async def test_ask_does_not_overtake_a_full_mailbox() -> None:
    results: list[Any] = []
    async with checked_system() as system:
        pool = system.spawn(Behaviors.pool(worker([]), 1), mailbox=Mailbox(1))
        await pool.send(1.0)
        await pool.send(1.0)
        await wait_all_tasks_blocked()
        await ask_into(results, system, pool)
    assert isinstance(results[0], MailboxFullError)


async def test_stop_lets_the_workers_finish_and_leaves_dead_letters() -> None:
    log: list[Any] = []
    async with checked_system() as system:
        dead = collect_events(system, DeadLetter)
        pool = system.spawn(Behaviors.pool(worker(log), 2))
        for message in [1.0, 2.0, "waits"]:
            pool.tell(message)
        await wait_all_tasks_blocked()
        await system.stop(pool)
    assert log == [1.0, 2.0]
    assert [each.message for each in dead] == ["waits"]


async def test_cancelled_system_replaces_no_worker() -> None:
    starts: list[Ctx] = []
    with anyio.move_on_after(1):
        async with ActorSystem() as system:
            system.spawn(Behaviors.pool(Behaviors.with_lifecycle(hung(), pre_start=starts.append), 2)).tell("hang")
            await anyio.sleep_forever()
    assert len(starts) == 2


async def test_pool_is_one_instance_of_a_service() -> None:
    key = ServiceKey[Any]("counters")
    async with checked_system() as system:
        pool = system.spawn(Behaviors.discoverable(Behaviors.pool(counter(), 3), key=key))
        assert [each.ref for each in (await system.lookup(key)).instances] == [pool]


@pytest.mark.parametrize("size", [0, -1, 1.5, True])
def test_size_must_be_a_positive_integer(size: Any) -> None:
    with pytest.raises(SettingsError, match="size"):
        Behaviors.pool(silent(), size)


def test_durable_worker_is_refused() -> None:
    durable: Behavior[int] = Behaviors.durable_state(initial_state=0, on_command=lambda ctx, state, n: n, entity_id="one")
    with pytest.raises(SettingsError, match="sharded"):
        Behaviors.pool(durable, 2)


async def test_children_are_listed_in_the_order_of_their_spawn_until_they_end() -> None:
    contexts: list[Ctx] = []
    async with checked_system() as system:
        system.spawn(scripted_actor([], contexts.append))
        await wait_all_tasks_blocked()
        [ctx] = contexts
        before = ctx.children
        refs = [ctx.spawn(silent(), name) for name in "cba"]
        await system.stop(refs.pop(1))
        assert (before, ctx.children) == ((), tuple(refs))
