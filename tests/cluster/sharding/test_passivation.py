"""Passivation of entities by request, idle time or limit; no message is lost (S7)."""

import gc
import math
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from hypothesis import given, strategies as st

from casty_trio import (
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    OneForOneStrategy,
    Passivation,
    Settings,
    ShardEnvelope,
)
from casty_trio._base.errors import SelfAskError
from casty_trio._cluster.sharding.entities.hosted_entity import HostedEntity
from casty_trio.errors import AskError, AskTimeoutError, UsageError
from casty_trio.events import DeadLetter, Lagged
from casty_trio.settings import EntitySettings
from casty_trio.testing import Simulation, simulate
from tests.cluster.sharding.recorded_entities import Close, Ctx, Diary, GetActorNumber, Msg, Record
from tests.helpers.internals import message_counts
from tests.sim.shop import SHARDS, assert_no_message_lost, make_node

Region = ActorRef[ShardEnvelope[Msg]]
Body = Callable[[ClusteredActorSystem, Region, Diary], Awaitable[None]]


def run(body: Body, seed: int = 1, node: dict[str, Any] | None = None, **sharded: Any) -> None:
    """Run a program on one node whose entities record what they do; check the statistics at the end."""

    async def scenario(sim: Simulation) -> None:
        diary = Diary()
        async with make_node(sim, **(node or {})) as system:
            region = system.spawn(Behaviors.sharded(diary.behavior, num_shards=SHARDS, **sharded), "cart")
            await body(system, region, diary)
            await trio.sleep(100)
            assert_no_message_lost(system)
        assert not diary.living

    simulate(scenario, seed)


def send(region: Region, entity_id: str, *numbers: int, **keywords: Any) -> None:
    for number in numbers:
        region.tell(ShardEnvelope(entity_id, Record(number, **keywords)))


def actor_number(entity_id: str, work: float = 0.0) -> Callable[[ActorRef[int]], ShardEnvelope[Msg]]:
    return lambda reply_to: ShardEnvelope(entity_id, GetActorNumber(reply_to, work))


# --- Requested by the entity ----------------------------------------------------------------------------------------


def test_entity_that_passivates_handles_its_mailbox_first() -> None:
    """S7: the next actor handles the messages that arrive later, in order."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1)
        send(region, "a", 2, passivate=True)
        send(region, "a", 3)
        send(region, "a", 4, work=1.0)
        await trio.sleep(0.5)
        send(region, "a", 5, 6)
        await trio.sleep(2)
        assert diary.lines == [("a", 1, 1), ("a", 1, 2), ("a", 1, 3), ("a", 1, 4), ("a", 2, 5), ("a", 2, 6)]
        assert system.report().actors == 2

    run(body)


def test_passivated_entity_restarts_only_for_a_message() -> None:
    """S7: without messages no actor is started."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, passivate=True)
        await trio.sleep(1)
        assert system.report().actors == 1
        assert system.actor_at("/cart/a") is None
        assert await system.ask(region, actor_number("a")) == 2

    run(body)


def test_entity_that_stops_immediately_leaves_its_messages_to_the_next_actor() -> None:
    """S7: stashed messages come first, then the mailbox, then later messages."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, stash=True)
        send(region, "a", 2, work=1.0, passivate=True, stop=True)
        send(region, "a", 3, 4)
        await trio.sleep(0.5)
        send(region, "a", 5)
        await trio.sleep(2)
        # the second actor stashes message 1 again
        assert diary.lines == [("a", 1, 2), ("a", 2, 3), ("a", 2, 4), ("a", 2, 5)]
        assert message_counts(system).dead == 0
        system.entity_ref("cart", "a").tell(Record(6, passivate=True, stop=True))
        await trio.sleep(1)

    run(body)


def test_asks_get_replies_from_the_next_actor() -> None:
    """S7: queued asks as well as asks that arrive during passivation."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        replies = dict[str, int]()

        async def ask(name: str, delay: float) -> None:
            await trio.sleep(delay)
            replies[name] = await system.ask(region, actor_number("a"))

        send(region, "a", 1, work=1.0, passivate=True, stop=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, "queued", 0.5)
            nursery.start_soon(ask, "later", 1.5)
            await trio.sleep(0.6)
            send(region, "a", 2)
        assert replies == {"queued": 2, "later": 2}

    run(body)


def test_ask_of_a_passivating_entity_times_out() -> None:
    """L5: exactly at its time-out; the next actor skips it."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, passivate=True)
        send(region, "a", 2, work=5.0)
        await trio.sleep(0.1)
        asked_at = trio.current_time()
        with pytest.raises(AskTimeoutError):
            await system.ask(region, actor_number("a"), timeout=1.0)
        assert trio.current_time() == asked_at + 1.0
        await trio.sleep(10)
        assert diary.handled("a") == [1, 2]

    run(body)


def test_failure_during_passivation_loses_one_message() -> None:
    """S7, L2: the next actor handles the remaining messages."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, passivate=True)
        send(region, "a", 2, fail=True)
        send(region, "a", 3)
        await trio.sleep(1)
        assert diary.lines == [("a", 1, 1), ("a", 2, 3)]

    run(body)


def test_passivating_entity_cannot_ask_itself() -> None:
    """L5: the next actor would have to reply, and it starts only when this one has stopped."""
    errors = list[Exception]()

    def behavior(entity_id: str) -> Behavior[int]:
        async def receive(ctx: Ctx, message: int) -> None:
            ctx.passivate()
            try:
                await ctx.ask(ctx.self, lambda reply_to: message)
            except SelfAskError as error:
                errors.append(error)

        return Behaviors.receive(receive)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            node.spawn(Behaviors.sharded(behavior), "cart").tell(ShardEnvelope("a", 1))
            await trio.sleep(1)

    simulate(scenario, 1)
    assert len(errors) == 1


def test_adapter_messages_during_passivation_are_not_lost() -> None:
    """S7: the next actor handles them, if necessary."""
    received = list[int]()

    def behavior(entity_id: str) -> Behavior[int | str]:
        def receive(ctx: Ctx, message: int | str) -> None:
            if isinstance(message, str):
                ctx.passivate()
                ctx.adapter(len).tell("four")
            else:
                received.append(message)

        return Behaviors.receive(receive)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            node.spawn(Behaviors.sharded(behavior), "cart").tell(ShardEnvelope("a", "go"))
            await trio.sleep(1)
            assert_no_message_lost(node)

    simulate(scenario, 1)
    assert received == [4]


def test_only_entities_can_passivate() -> None:
    """L14: the error says that the actor is not an entity."""
    errors = list[str]()

    def receive(ctx: Ctx, message: int) -> None:
        for call in (ctx.passivate, lambda: ctx.entity_info):
            with pytest.raises(UsageError, match="is not an entity") as error:
                call()
            errors.append(str(error.value))

    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("host")) as system:
            system.spawn(Behaviors.receive(receive), "plain").tell(1)
            await trio.sleep(1)

    simulate(scenario, 1)
    assert len(errors) == 2


# --- The stop message -----------------------------------------------------------------------------------------------


def test_stop_message_arrives_after_all_queued_messages() -> None:
    """S7: the next actor handles messages that arrive while the entity works on its stop message."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, passivate=True)
        send(region, "a", 2)
        await trio.sleep(1)
        send(region, "a", 3)
        await trio.sleep(9)
        assert diary.lines == [("a", 1, 1), ("a", 1, 2), ("a", 1, "close"), ("a", 2, 3)]

    run(body, stop_message=Close(linger=5.0))


def run_entity(
    entity: Callable[[str], Behavior[Msg]], body: Callable[[ClusteredActorSystem, Region], Awaitable[None]]
) -> None:
    """Run a node with the type "cart", whose stop message is `Close`. The entity "a" gets a message first."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(entity, num_shards=SHARDS, stop_message=Close()), "cart")
            send(region, "a", 1)
            await body(system, region)

    simulate(scenario, 1)


def test_entity_that_fails_on_its_stop_message_is_not_restarted(caplog: pytest.LogCaptureFixture) -> None:
    """S7: a restarted actor would not know that it has to stop. New messages start the next actor immediately."""

    def failing(entity_id: str) -> Behavior[Msg]:
        def receive(ctx: Ctx, message: Msg) -> None:
            match message:
                case Close():
                    raise OSError("the disk is full")
                case Record():
                    ctx.passivate()
                case GetActorNumber(reply_to):
                    reply_to.tell(1)

        return Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy())

    async def body(system: ClusteredActorSystem, region: Region) -> None:
        await trio.sleep(0.1)
        assert await system.ask(region, actor_number("a"), timeout=0.1) == 1

    run_entity(failing, body)
    assert "/cart/a failed, and stops" in caplog.text


def test_timer_that_passivates_does_not_cancel_a_save_after_the_stop_message() -> None:
    """S7."""
    saved: list[str] = []

    async def save() -> Record:
        await trio.sleep(2)
        saved.append("a")
        return Record(2)

    def entity(entity_id: str) -> Behavior[Msg]:
        def receive(ctx: Ctx, message: Msg) -> Behavior[Msg] | None:
            match message:
                case Close():
                    ctx.pipe_to_self(save())
                case Record(2):
                    return Behaviors.stopped()
                case _:
                    ctx.timers.periodic("idle", 0.5, Record(3))
                    ctx.passivate()
            return Behaviors.same()

        return Behaviors.receive(receive)

    async def body(system: ClusteredActorSystem, region: Region) -> None:
        await trio.sleep(5)
        assert saved == ["a"]

    run_entity(entity, body)


def test_entity_may_passivate_itself_when_it_has_saved_its_state() -> None:
    """S7: after its stop message. It does not wait for ``stop_timeout``."""

    async def save() -> Record:
        await trio.sleep(0.1)
        return Record(2)

    def entity(entity_id: str) -> Behavior[Msg]:
        def receive(ctx: Ctx, message: Msg) -> None:
            match message:
                case Close():
                    ctx.pipe_to_self(save())
                case GetActorNumber(reply_to):
                    reply_to.tell(1)
                case _:
                    ctx.passivate()

        return Behaviors.receive(receive)

    async def body(system: ClusteredActorSystem, region: Region) -> None:
        await trio.sleep(0.05)
        assert await system.ask(region, actor_number("a"), timeout=1.0) == 1

    run_entity(entity, body)


def test_an_entity_that_ignores_its_stop_message_is_stopped(caplog: pytest.LogCaptureFixture) -> None:
    """S7: ``stop_timeout`` starts after the stop message; queued messages do not use it up."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, passivate=True)
        send(region, "a", 2, work=5.0)
        send(region, "a", 3, work=4.0)
        await trio.sleep(0.1)
        started_at = trio.current_time() - 0.1
        assert await system.ask(region, actor_number("a"), timeout=100.0) == 2
        assert trio.current_time() - started_at == pytest.approx(9 + 3)
        assert diary.handled("a") == [1, 2, 3, 99]

    run(body, stop_message=Record(99, work=0.001), node={"settings": Settings(entities=EntitySettings(stop_timeout=3.0))})
    assert "entities of 'cart' do not stop soon after their stop message: have them return stopped()" in caplog.text


def test_entity_that_hangs_in_its_stop_message_is_cancelled() -> None:
    """S7 and S17: after the time of a leave."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, passivate=True)
        await trio.sleep(0.1)
        started_at = trio.current_time() - 0.1
        assert await system.ask(region, actor_number("a"), timeout=100.0) == 2
        assert trio.current_time() - started_at == pytest.approx(20)

    run(body, stop_message=Close(linger=math.inf))


# --- Idle entities --------------------------------------------------------------------------------------------------


def test_idle_entities_are_passivated() -> None:
    """S7: entities that get messages stay."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        for number in range(20):
            send(region, "idle", number) if number == 0 else None
            send(region, "used", number)
            await trio.sleep(1)
            assert ("idle", 1) in diary.living or number >= 9
            assert ("used", 1) in diary.living
        assert ("idle", 1) not in diary.living
        await trio.sleep(12)
        assert not diary.living

    run(body, passivation=Passivation(idle=10.0))


def test_passivation_takes_a_quarter_of_the_idle_time_longer_at_most() -> None:
    """S7: also for very short idle times."""
    for idle in (0.001, 0.05, 1.0, 3.0, 500.0):

        async def body(system: ClusteredActorSystem, region: Region, diary: Diary, idle: float = idle) -> None:
            send(region, "a", 1)
            await trio.sleep(idle / 2)
            send(region, "a", 2)
            await trio.sleep(idle * 0.999)
            assert diary.living
            await trio.sleep(idle * 0.26 + 0.05)
            assert not diary.living

        run(body, passivation=Passivation(idle=idle))


def test_short_idle_time_causes_few_wakeups() -> None:
    """S7: a node checks a few entities only a few times a second."""

    def steps(idle: float) -> int:
        async def scenario(sim: Simulation) -> None:
            diary = Diary()
            async with make_node(sim) as system:
                sharded = Behaviors.sharded(diary.behavior, num_shards=SHARDS, passivation=Passivation(idle=idle))
                region = system.spawn(sharded, "cart")
                for _ in range(100):
                    send(region, "a", 1)
                    await trio.sleep(1)
            assert len({actor for _, actor, _ in diary.lines}) == 1

        return simulate(scenario, 1).steps

    assert steps(1.5) - steps(math.inf) < 100 * 12


def test_busy_entity_is_not_idle() -> None:
    """S7: also if a handler takes longer than the idle time."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        send(region, "a", 1, 2, work=50.0)
        await trio.sleep(101)
        assert diary.lines == [("a", 1, 1), ("a", 1, 2)]
        await trio.sleep(13)
        assert not diary.living

    run(body, passivation=Passivation(idle=10.0))


def test_timers_do_not_prevent_passivation() -> None:
    """S7: only messages from others count."""
    stopped_at = list[float]()

    def behavior(entity_id: str) -> Behavior[str]:
        def set_up(ctx: Ctx) -> Behavior[str]:
            ctx.timers.periodic("tick", 1.1, "tick")  # not at the time of a check for idle entities
            return Behaviors.with_lifecycle(
                Behaviors.receive(lambda ctx, message: None), post_stop=lambda _: stopped_at.append(trio.current_time())
            )

        return Behaviors.setup(set_up)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            region = node.spawn(Behaviors.sharded(behavior, passivation=Passivation(idle=10.0)), "cart")
            started_at = trio.current_time()
            region.tell(ShardEnvelope("a", "x"))
            await trio.sleep(15)
            assert [round(end - started_at) for end in stopped_at] in ([10], [11], [12])

    simulate(scenario, 1)


@pytest.mark.parametrize(("interval", "work"), [(2.5, 0.0), (2.5, 2.0), (1.0, 1.0), (1.0, 3.0)])
def test_timer_that_runs_at_every_check_does_not_prevent_passivation(interval: float, work: float) -> None:
    """S7: also if it is due again before its handler ends. No handler is cancelled."""
    unfinished = list[str]()

    async def flush(ctx: Ctx, message: str) -> None:
        if message == "start":
            ctx.timers.periodic("flush", interval, "flush")
            return
        unfinished.append(message)
        await trio.sleep(work)
        unfinished.pop()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, messages=[str]) as system:
            system.spawn(Behaviors.sharded(lambda _: Behaviors.receive(flush), passivation=Passivation(idle=10.0)), "cart")
            for entity_id in "abc":
                system.entity_ref("cart", entity_id).tell("start")
                await trio.sleep(0.7)
            await trio.sleep(12.5 + 2 * work)
            assert system.report().type("cart").running == 0
            assert not unfinished

    simulate(scenario, 1)


def test_message_ends_a_passivation_that_waits_beside_a_busy_timer() -> None:
    """S7: the entity has open work, and its timer leaves it no pause."""
    handled = list[str]()

    async def receive(ctx: Ctx, message: str) -> None:
        handled.append(message)
        if message == "start":
            ctx.timers.periodic("flush", 1.0, "flush")
            ctx.start_soon(trio.sleep, 100)
        elif message == "flush":
            await trio.sleep(1.1)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, messages=[str]) as system:
            system.spawn(Behaviors.sharded(lambda _: Behaviors.receive(receive), passivation=Passivation(idle=10.0)), "cart")
            system.entity_ref("cart", "a").tell("start")
            await trio.sleep(13)
            system.entity_ref("cart", "a").tell("late")
            await trio.sleep(4)
            assert "late" in handled

    simulate(scenario, 1)


def test_entity_whose_child_works_is_not_idle() -> None:
    """S7: the child finishes its message."""
    finished = list[str]()

    async def work(_: Ctx, message: str) -> None:
        await trio.sleep(50)
        finished.append(message)

    def behavior(entity_id: str) -> Behavior[str]:
        return Behaviors.receive(lambda ctx, message: ctx.spawn(Behaviors.receive(work)).tell(message))

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(behavior, passivation=Passivation(idle=10.0)), "room")
            region.tell(ShardEnvelope("a", "job"))
            await trio.sleep(65)
            assert finished == ["job"]
            assert system.report().type("room").running == 0

    simulate(scenario, 1)


def test_stashed_ask_that_timed_out_does_not_prevent_passivation() -> None:
    """S7: nobody waits for its reply."""

    def behavior(entity_id: str) -> Behavior[ActorRef[str]]:
        return Behaviors.receive(lambda ctx, reply_to: ctx.stash.add(reply_to))

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(behavior, passivation=Passivation(idle=10.0)), "cart")
            with pytest.raises(AskTimeoutError):
                await system.ask(region, lambda reply_to: ShardEnvelope("a", reply_to), timeout=1.0)
            await trio.sleep(30)
            assert system.report().type("cart").running == 0

    simulate(scenario, 1)


# --- Limit of entities ----------------------------------------------------------------------------------------------


def test_limit_passivates_the_least_recently_used_entity() -> None:
    """S7: an entity that passivates itself makes room for another."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        for each in ("b", "a", "c", "a", "b"):
            send(region, each, 1)
            await trio.sleep(1)
        send(region, "d", 1)
        await trio.sleep(1)
        assert diary.living == {("a", 1), ("b", 1), ("d", 1)}
        send(region, "b", 2, passivate=True)
        await trio.sleep(1)
        send(region, "e", 1)
        await trio.sleep(1)
        assert diary.living == {("a", 1), ("d", 1), ("e", 1)}

    run(body, passivation=Passivation(limit=3, idle=math.inf))


def test_each_new_entity_above_the_limit_passivates_the_oldest() -> None:
    """S7: all messages are handled."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        for number in range(1, 200):
            send(region, f"{number}", number)
            await trio.sleep(0.01)
            assert diary.living == {(f"{each}", 1) for each in range(max(1, number - 9), number + 1)}
        assert len(diary.lines) == 199

    run(body, passivation=Passivation(limit=10))


def test_idle_checks_keep_no_stopped_entity_in_memory() -> None:
    """S7: otherwise, a node would keep up to three times its limit."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        for number in range(75):
            send(region, f"visitor-{number}", number)
            await trio.sleep(1)
        gc.collect()
        kept = [each for each in gc.get_objects() if type(each) is HostedEntity and each.entity_id.startswith("visitor-")]
        assert len(kept) == 10

    run(body, passivation=Passivation(limit=10))


def test_entity_that_waits_for_its_children_to_restart_is_passivated() -> None:
    """S7: after the restart."""

    async def linger(ctx: Ctx) -> None:
        await trio.sleep(2)

    def parent(entity_id: str) -> Behavior[str]:
        def receive(ctx: Ctx, message: str) -> None:
            if message == "fail":
                ctx.spawn(Behaviors.with_lifecycle(Behaviors.ignore(), post_stop=linger))
                raise RuntimeError("kaputt")

        return Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy())

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            ref = system.spawn(Behaviors.sharded(parent, passivation=Passivation(limit=1)), "parent")
            ref.tell(ShardEnvelope("a", "fail"))
            await trio.sleep(1)
            ref.tell(ShardEnvelope("b", "go on"))
            await trio.sleep(5)
            assert system.actor_at("/parent/a") is None

    simulate(scenario, 1)


def test_limit_of_one_entity_loses_no_message() -> None:
    """S7: messages for each entity stay in order."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        for number in range(3_000):
            send(region, f"{number % 7}", number)
        await trio.sleep(60)
        for each in range(7):
            assert diary.handled(f"{each}") == list(range(each, 3_000, 7))
        assert len(diary.living) == 1

    run(body, passivation=Passivation(limit=1))


def test_entity_over_the_limit_that_is_still_loading_replies_to_later_asks() -> None:
    """S7: it does not load its state again for them."""
    starts = list[str]()

    def behavior(entity_id: str) -> Behavior[ActorRef[str]]:
        async def load(_: Ctx) -> Behavior[ActorRef[str]]:
            starts.append(entity_id)
            await trio.sleep(3)
            return Behaviors.receive(lambda _, reply_to: reply_to.tell("done"))

        return Behaviors.setup(load)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(behavior, passivation=Passivation(limit=1)), "device")
            for each in ("a", "b"):
                region.tell(ShardEnvelope(each, system.dead_letters))
            await trio.sleep(1)
            assert await system.ask(region, lambda reply_to: ShardEnvelope("a", reply_to), timeout=2.5) == "done"
            assert sorted(starts) == ["a", "b"]

    simulate(scenario, 1)


def connecting(starts: list[str]) -> Callable[[str], Behavior[ActorRef[str] | str]]:
    """A factory of entities that stash their messages until a task of their setup has opened a connection."""

    def factory(entity_id: str) -> Behavior[ActorRef[str] | str]:
        starts.append(entity_id)
        assert len(starts) < 10, "the entities restart each other"
        return Behaviors.setup(set_up)

    async def connect(ctx: Ctx) -> None:
        await trio.sleep(1)
        ctx.self.tell("open")
        await trio.sleep_forever()

    def set_up(ctx: Ctx) -> Behavior[ActorRef[str] | str]:
        ctx.start_soon(connect, ctx)
        return Behaviors.receive(opening)

    def opening(ctx: Ctx, message: ActorRef[str] | str) -> Behavior[ActorRef[str] | str]:
        if isinstance(message, ActorRef):
            ctx.stash.add(message)
            return Behaviors.same()
        ctx.stash.unstash_all()
        return Behaviors.receive(lambda _, reply_to: reply_to.tell("done"))

    return factory


def test_entities_over_the_limit_keep_their_stashed_messages() -> None:
    """S7: otherwise entities that stash until they are ready would restart each other without end."""

    async def scenario(sim: Simulation) -> None:
        starts = list[str]()
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(connecting(starts), passivation=Passivation(limit=1)), "socket")

            async def ask(entity_id: str) -> None:
                assert await system.ask(region, lambda reply_to: ShardEnvelope(entity_id, reply_to)) == "done"

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, "a")
                nursery.start_soon(ask, "b")
            await trio.sleep(1)
            assert sorted(starts) == ["a", "b"]
            assert system.report().type("socket").running == 1

    simulate(scenario, 1)


def test_entity_over_the_limit_finishes_the_work_that_its_stashed_messages_start() -> None:
    """S7: however long it has waited before."""
    saved = list[str]()

    async def save(entity_id: str) -> None:
        await trio.sleep(6)
        saved.append(entity_id)

    def behavior(entity_id: str) -> Behavior[str]:
        def set_up(ctx: Ctx) -> Behavior[str]:
            ctx.timers.once("ready", 30.0, "ready")
            return Behaviors.receive(opening)

        def opening(ctx: Ctx, message: str) -> Behavior[str] | None:
            if message != "ready":
                ctx.stash.add(message)
                return None
            ctx.stash.unstash_all()
            return Behaviors.receive(lambda ctx, _: ctx.start_soon(save, entity_id))

        return Behaviors.setup(set_up)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(behavior, passivation=Passivation(limit=1)), "cart")
            for entity_id in "ab":
                region.tell(ShardEnvelope(entity_id, "item"))
            await trio.sleep(60)

    simulate(scenario, 1)
    assert sorted(saved) == ["a", "b"]  # both end at the same time


def test_entity_over_the_limit_that_gives_up_leaves_its_stashed_messages_immediately() -> None:
    """S7: to the next actor, however long it has waited."""
    starts = list[str]()

    def receive(ctx: Ctx, message: str) -> None:
        if message == "give up":
            ctx.passivate()
        else:
            ctx.stash.add(message)

    def behavior(entity_id: str) -> Behavior[str]:
        def set_up(ctx: Ctx) -> Behavior[str]:
            starts.append(entity_id)
            ctx.timers.once("give up", 1000.0, "give up")
            return Behaviors.receive(receive)

        return Behaviors.setup(set_up)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(behavior, passivation=Passivation(limit=1)), "cart")
            region.tell(ShardEnvelope("a", "later"))
            region.tell(ShardEnvelope("b", "later"))
            await trio.sleep(999)
            assert sorted(starts) == ["a", "b"]
            await trio.sleep(2)
            assert sorted(starts) == ["a", "a", "b", "b"]

    simulate(scenario, 1)


# --- Shutdown -------------------------------------------------------------------------------------------------------


def test_stopping_a_type_rejects_messages_for_passivating_entities() -> None:
    """L4, L5: messages become dead letters with a reason, and asks fail immediately."""
    reasons = list[str]()

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        async def watch(*, task_status: trio.TaskStatus[None]) -> None:
            async with system.events(DeadLetter) as events:
                task_status.started()
                async for event in events:
                    assert not isinstance(event, Lagged)
                    reasons.append(event.reason)

        async def ask() -> None:
            with pytest.raises(AskError, match="cart is stopping"):
                await system.ask(region, actor_number("a"), timeout=1000.0)

        async with trio.open_nursery() as nursery:
            await nursery.start(watch)
            send(region, "a", 1, passivate=True)
            send(region, "a", 2, work=2.0)
            await trio.sleep(0.1)
            send(region, "a", 3)
            async with trio.open_nursery() as asking:
                asking.start_soon(ask)
                await trio.sleep(0.1)
                await system.stop(region)
            nursery.cancel_scope.cancel()
        assert diary.handled("a") == [1, 2]

    run(body)
    assert reasons == ["cart is stopping on node-1"] * 2


def test_node_can_shut_down_while_entities_passivate() -> None:
    """L3: all entities have stopped at the end."""
    for delay in (0.0, 0.1, 1.1, 2.1):

        async def scenario(sim: Simulation, delay: float = delay) -> None:
            diary = Diary()
            async with make_node(sim) as system:
                sharded = Behaviors.sharded(
                    diary.behavior, stop_message=Close(1.0), passivation=Passivation(limit=2, idle=1)
                )
                region: Region = system.spawn(sharded, "cart")
                for number in range(10):
                    send(region, f"{number}", 1, passivate=True)
                    send(region, f"{number}", 2, work=1.0)
                await trio.sleep(delay)
                for number in range(10):
                    send(region, f"{number}", 3)
            assert not diary.living

        simulate(scenario, 1)


# --- Any order of events --------------------------------------------------------------------------------------------

STEPS = st.lists(
    st.tuples(
        st.sampled_from("abc"),
        st.sampled_from([0.0, 0.0, 0.2, 1.0]),  # seconds of work
        st.sampled_from([{}, {}, {"passivate": True}, {"passivate": True, "stop": True}]),
        st.sampled_from([0.0, 0.0, 0.1, 0.5, 3.0]),  # seconds until the next message
    ),
    max_size=25,
)


@pytest.mark.long
@given(
    STEPS,
    st.sampled_from([None, Passivation(idle=1.0), Passivation(limit=1), Passivation(limit=2, idle=0.5)]),
    st.sampled_from([None, Close(), Close(0.3), Close(100.0)]),
    st.booleans(),
)
def test_each_message_is_handled_once_in_order(
    steps: list[tuple[str, float, dict[str, bool], float]],
    passivation: Passivation | None,
    stop_message: Msg | None,
    checked: bool,
) -> None:
    """S7, L1: one actor of an entity runs at a time, with any passivation, stop message and timing."""

    async def body(system: ClusteredActorSystem, region: Region, diary: Diary) -> None:
        for number, (entity_id, work, action, pause) in enumerate(steps):
            send(region, entity_id, number, work=work, **action)
            if pause:
                await trio.sleep(pause)
        await trio.sleep(1000)
        for entity_id in "abc":
            expected = [number for number, step in enumerate(steps) if step[0] == entity_id]
            assert diary.handled(entity_id) == expected
        is_cancelled = stop_message == Close(100.0)  # its handler takes too long, so the stop message is a dead letter
        assert is_cancelled or system.report().dead_letters == 0

    run(body, passivation=passivation, stop_message=stop_message, node={"check_serialization": checked})


@pytest.mark.parametrize("passivates", [True, False])
def test_entity_that_fails_at_its_start_is_not_restarted_for_the_same_messages(*, passivates: bool) -> None:
    """Otherwise an entity that passivates and fails during its setup would restart forever."""

    async def scenario(sim: Simulation) -> None:
        started = list[str]()

        def failing(entity_id: str) -> Behavior[Msg]:
            def set_up(ctx: Ctx) -> Behavior[Msg]:
                started.append(entity_id)
                if passivates:
                    ctx.passivate()
                raise OSError("no database")

            return Behaviors.setup(set_up)

        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(failing, num_shards=SHARDS, passivation=Passivation(limit=2)), "cart")
            for number in range(20):
                send(region, str(number), 1, 2)
            with pytest.raises(AskError):
                await system.ask(region, actor_number("a"))
            assert len(started) == 21
            assert message_counts(system).dead == 41
            assert_no_message_lost(system)

    simulate(scenario, 1)
