"""`BehaviorTestKit`: it runs a behaviour synchronously, and records everything that the behaviour does as effects."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    Delivery,
    EntityInfo,
    Mailbox,
    Terminated,
    Topic,
    UsageError,
)
from casty_trio.errors import DeathPactError, NameInUseError, SettingsError, StashFullError
from casty_trio.events import ActorFailed, DeadLetter, Event
from casty_trio.testing import BehaviorTestKit, RecordingRef, effects
from tests.testing.kit_behaviors import Act, Get, caller, counter, idle, tell

# --- Messages and behaviours ---------------------------------------------------------------------------------------------


def test_run_handles_a_message_synchronously() -> None:
    kit = BehaviorTestKit(counter())
    first = kit.behavior
    kit.run(40)
    kit.run(2)
    assert kit.behavior is not first
    reader = kit.ref("reader")
    kit.run(Get(reader))
    assert reader.received == (42,)
    assert kit.effects() == (effects.Told(reader, 42),)
    kit.expect_no_effects()
    assert repr(kit) == "<BehaviorTestKit /kit, running, 0 effects>"


def test_run_supports_async_handlers_that_do_not_wait() -> None:
    async def receive(ctx: ActorContext[ActorRef[str]], reply_to: ActorRef[str]) -> Behavior[ActorRef[str]]:
        await reply_to.send("hello")
        return Behaviors.stopped()

    kit = BehaviorTestKit(Behaviors.receive(receive))
    ref = kit.ref()
    kit.run(ref)
    assert ref.received == ("hello",)
    assert kit.stopped
    assert kit.failure is None
    assert kit.behavior is None
    with pytest.raises(UsageError, match="/kit has stopped"):
        kit.run(ref)
    kit.stop()


class Ready:
    def __await__(self) -> Any:
        yield from ()
        return Behaviors.stopped()


def test_handler_may_return_any_awaitable() -> None:
    kit = BehaviorTestKit(caller())
    kit.run(lambda ctx: Ready())
    assert kit.stopped


def test_setup_and_lifecycle_hooks_run() -> None:
    calls: list[str] = []

    async def setup(ctx: ActorContext[str]) -> Behavior[str]:
        ctx.spawn(idle(), "child")
        calls.append("setup")
        return idle()

    def hook(name: str) -> Callable[[ActorContext[Any]], None]:
        return lambda ctx: calls.append(name)

    async def last(ctx: ActorContext[Any]) -> None:
        calls.append("post_stop")

    inner = Behaviors.with_lifecycle(Behaviors.setup(setup), pre_start=hook("pre_start"), post_stop=last)
    kit = BehaviorTestKit(Behaviors.with_lifecycle(inner), name="parent")
    assert kit.expect_effect(effects.Spawned).name == "child"
    kit.stop()
    assert calls == ["pre_start", "setup", "post_stop"]
    assert kit.stopped


@pytest.mark.parametrize("result", [7, None, Behaviors.same(), Behaviors.unhandled()])
def test_invalid_initial_behaviour_is_refused(result: Any) -> None:
    with pytest.raises(UsageError, match=r"begin with Behaviors\.receive|return a Behavior"):
        BehaviorTestKit(Behaviors.setup(lambda ctx: result))
    with pytest.raises(UsageError, match="no behaviour"):
        BehaviorTestKit(7)  # type: ignore[arg-type]


def test_unhandled_is_an_effect() -> None:
    kit = BehaviorTestKit(Behaviors.receive(lambda ctx, message: Behaviors.unhandled()))
    kit.run("what?")
    kit.expect_effect(effects.Unhandled("what?"))


# --- Effects -------------------------------------------------------------------------------------------------------------


def test_spawned_child_is_an_effect_and_records_messages() -> None:
    kit = BehaviorTestKit(caller())
    child = idle()
    kit.run(lambda ctx: ctx.spawn(child, "worker", mailbox=Mailbox(3)).tell("work"))
    worker = kit.child("worker")
    assert kit.effects() == (effects.Spawned(worker, child, Mailbox(3)), effects.Told(worker, "work"))
    assert worker.path == "/kit/worker"
    assert worker.received == ("work",)
    with pytest.raises(NameInUseError):
        kit.run(lambda ctx: ctx.spawn(child, "worker"))


def test_name_of_a_stopped_child_can_be_used_again() -> None:
    kit = BehaviorTestKit(caller())
    kit.run(lambda ctx: ctx.spawn(idle(), "worker"))
    worker = kit.child("worker")
    kit.run(lambda ctx: ctx.stop(worker))
    kit.expect_effect(effects.ChildStopped(worker))
    with pytest.raises(UsageError, match="no child 'worker'"):
        kit.child("worker")
    kit.run(lambda ctx: ctx.spawn(idle(), "worker"))
    assert kit.child("worker") != worker
    with pytest.raises(UsageError, match="is no child"):
        kit.run(lambda ctx: ctx.stop(worker))


def test_behaviour_can_spawn_and_look_up_top_level_actors() -> None:
    kit = BehaviorTestKit(caller())
    found: list[Any] = []

    def act(ctx: ActorContext[Any]) -> None:
        found.append(ctx.system.spawn(idle(), "top"))
        found.append(ctx.system.spawn(idle()))
        found.append(ctx.system.lookup("/top"))
        found.append(ctx.system.lookup("/kit"))
        found.append(ctx.system.lookup("/nobody"))
        ctx.system.dead_letters.tell(ctx.system.name)

    kit.run(act)
    top, other, *looked_up = found
    assert top.path == "/top"
    assert other.path.startswith("/$")
    assert looked_up == [top, kit.self_ref, None]
    assert isinstance(kit.effects()[-1], effects.Told)


def test_subscriptions_and_publications_are_effects() -> None:
    kit = BehaviorTestKit(caller())
    news: Topic[str] = Topic("news")
    me, copies = kit.self_ref, list[object]()

    async def act(ctx: ActorContext[Any]) -> None:
        events, pubsub = ctx.system.event_stream, ctx.system.pubsub
        events.subscribe(ctx.self, (ActorFailed, DeadLetter))
        events.unsubscribe(ctx.self)
        pubsub.subscribe(news, ctx.self, group="readers")
        pubsub.unsubscribe("news", ctx.self, group="readers")
        pubsub.put(ctx.self)
        pubsub.remove(ctx.self)
        copies.extend((pubsub.publish(news, "one"), await pubsub.publish_confirmed(news, "two")))
        copies.extend((pubsub.send("printer", "three"), pubsub.send_to_all("/printer", "four")))
        copies.extend((pubsub.count_subscribers(news), pubsub.topics()))

    kit.run(act)
    assert kit.effects() == (
        effects.Subscribed(ActorFailed, me),
        effects.Subscribed(DeadLetter, me),
        effects.Unsubscribed(Event, me),
        effects.Subscribed("news", me, "readers"),
        effects.Unsubscribed("news", me, "readers"),
        effects.Subscribed("/kit", me),
        effects.Unsubscribed("/kit", me),
        effects.Published("news", "one"),
        effects.Published("news", "two"),
        effects.Published("/printer", "three"),
        effects.Published("/printer", "four"),
    )
    assert copies == [1, Delivery(1, 1), True, 1, 1, ()]


def test_kit_has_no_shared_values_and_no_statistics() -> None:
    with pytest.raises(UsageError, match="only a ClusteredActorSystem has any"):
        BehaviorTestKit(caller()).run(lambda ctx: ctx.system.data)
    with pytest.raises(UsageError, match="run the actor in an ActorSystem"):
        BehaviorTestKit(caller()).run(lambda ctx: ctx.system.statistics())
    with pytest.raises(UsageError, match="run the actor in an ActorSystem"):
        BehaviorTestKit(caller()).run(lambda ctx: ctx.system.tree())


def test_watch_and_unwatch_are_effects() -> None:
    signals: list[Terminated] = []
    kit = BehaviorTestKit(caller(lambda ctx, signal: signals.append(signal)))
    ref, other = kit.ref(), kit.ref()
    kit.run(lambda ctx: [ctx.watch(ref), ctx.watch(ref), ctx.watch(other), ctx.unwatch(other), ctx.unwatch(other)])
    assert kit.effects() == (effects.Watched(ref), effects.Watched(other), effects.Unwatched(other))
    kit.signal(Terminated(ref))
    assert signals == [Terminated(ref)]
    for unknown in (ref, other):
        with pytest.raises(UsageError, match="does not watch"):
            kit.signal(Terminated(unknown))
    with pytest.raises(UsageError, match="cannot watch itself"):
        kit.run(lambda ctx: ctx.watch(ctx.self))


def test_watcher_without_on_signal_fails_with_death_pact_error() -> None:
    kit = BehaviorTestKit(caller())
    ref = kit.ref()
    kit.run(lambda ctx: ctx.watch(ref))
    with pytest.raises(DeathPactError):
        kit.signal(Terminated(ref))
    assert kit.stopped
    assert isinstance(kit.failure, DeathPactError)


def test_timers_are_effects_and_fire_on_demand() -> None:
    kit = BehaviorTestKit(caller())
    ref = kit.ref()
    tick: Act = lambda ctx: ref.tell("tick")  # noqa: E731 - a message
    active: list[bool] = []
    kit.run(lambda ctx: ctx.timers.once("once", 5.0, tick))
    kit.run(lambda ctx: ctx.timers.periodic("often", 1.0, tick))
    kit.run(lambda ctx: ctx.timers.once("never", 1.0, tick))
    kit.run(lambda ctx: active.extend(ctx.timers.cancel(name) for name in ("never", "never")))
    assert kit.effects() == (
        effects.TimerStarted("once", 5.0, tick),
        effects.TimerStarted("often", 1.0, tick, periodic=True),
        effects.TimerStarted("never", 1.0, tick),
        effects.TimerCancelled("never"),
    )
    for name in ("once", "often", "often"):
        kit.fire(name)
    assert ref.received == ("tick",) * 3
    with pytest.raises(UsageError, match=r"no timer 'once' is running; there are \['often'\]"):
        kit.fire("once")
    kit.run(lambda ctx: active.extend(ctx.timers.is_active(name) for name in ("once", "often")))
    assert active == [True, False, False, True]


def test_invalid_timer_delays_are_refused() -> None:
    for act in (lambda ctx: ctx.timers.once("t", float("nan"), 1), lambda ctx: ctx.timers.periodic("t", 0, 1)):
        with pytest.raises(SettingsError):
            BehaviorTestKit(caller()).run(act)


def gate() -> Behavior[str]:
    def closed(ctx: ActorContext[str], message: str) -> Behavior[str]:
        if message == "open":
            ctx.stash.unstash_all()
            return Behaviors.receive(open_)
        ctx.stash.add(message)
        return Behaviors.same()

    def open_(ctx: ActorContext[str], message: str) -> None:
        ctx.log.info("%s comes in", message)

    return Behaviors.receive(closed)


def test_unstashed_messages_are_handled_in_order(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    kit = BehaviorTestKit(gate(), "gate")
    for message in ("ann", "bob", "open", "carl"):
        kit.run(message)
    assert kit.effects() == (effects.Stashed("ann"), effects.Stashed("bob"), effects.Unstashed(("ann", "bob")))
    assert caplog.messages == [f"/gate: {name} comes in" for name in ("ann", "bob", "carl")]
    assert caplog.records[0].__dict__["actor"] == "/gate"


def test_full_stash_raises_an_error() -> None:
    kit = BehaviorTestKit(caller())
    with pytest.raises(StashFullError, match="/kit is full: 1000 messages"):
        kit.run(lambda ctx: [ctx.stash.add(number) for number in range(1001)])


def test_ask_gets_the_reply_of_a_recording_ref() -> None:
    answers: list[int] = []

    async def receive(ctx: ActorContext[str], message: str) -> None:
        ask = ctx.ask if message == "ctx" else ctx.system.ask
        answers.append(await ask(prices, Get, timeout=1.0))

    kit = BehaviorTestKit(Behaviors.receive(receive))
    prices = kit.ref("prices", on_message=lambda get: get.reply_to.tell(42))
    kit.run("ctx")
    kit.run("system")
    asked = kit.expect_effect(effects.Asked)
    assert (asked.ref, type(asked.message), asked.timeout) == (prices, Get, 1.0)
    kit.expect_effect(lambda effect: effect.ref == prices)
    kit.expect_no_effects()
    assert answers == [42, 42]
    assert len(prices.received) == 2


@pytest.mark.parametrize("method", ["ask", "ask_or_none"])
def test_ask_that_is_piped_shows_its_message(method: str) -> None:
    kit = BehaviorTestKit(caller())
    prices = kit.ref("prices")
    kit.run(lambda ctx: ctx.pipe_to_self(getattr(ctx, method)(prices, Get, timeout=1.0)))
    asked, piped = kit.effects()
    assert isinstance(asked, effects.Asked)
    assert (asked.ref, type(asked.message), asked.timeout) == (prices, Get, 1.0)
    assert isinstance(piped, effects.PipedToSelf)


def test_ask_raises_the_error_of_a_recording_ref() -> None:
    def refuse(message: object) -> None:
        raise TimeoutError

    async def receive(ctx: ActorContext[str], message: str) -> Behavior[str]:
        try:
            await ctx.ask(prices, Get)
        except TimeoutError:
            return Behaviors.stopped()
        return Behaviors.same()

    kit = BehaviorTestKit(Behaviors.receive(receive))
    prices = kit.ref(on_message=refuse)
    kit.run("ask")
    assert kit.stopped


def test_recording_ref_can_be_shared_by_several_kits() -> None:
    ref = RecordingRef[int]("shared")
    kits = [BehaviorTestKit(caller()) for _ in range(2)]
    for number, kit in enumerate(kits):
        kit.run(partial(tell, ref, number))
    ref.tell(7)
    assert [kit.effects() for kit in kits] == [(effects.Told(ref, 0),), (effects.Told(ref, 1),)]
    assert ref.received == (0, 1, 7)
    assert repr(ref) == "<RecordingRef /shared>"
    with pytest.raises(NameInUseError, match="given by the system"):
        kits[0].run(lambda ctx: ctx.spawn(idle(), "$1"))


def test_messages_sent_by_a_recording_ref_are_no_effects_of_the_behavior() -> None:
    kit = BehaviorTestKit(caller())
    archive = kit.ref()
    forwarder = kit.ref(on_message=archive.tell)
    kit.run(partial(tell, forwarder, 1))
    assert kit.effects() == (effects.Told(forwarder, 1),)
    assert archive.received == (1,)


def test_messages_to_self_and_adapters_wait_until_run_waiting() -> None:
    kit = BehaviorTestKit(counter())
    adapters: list[ActorRef[str]] = []

    def setup(ctx: ActorContext[int | Get]) -> Behavior[int | Get]:
        adapters.append(ctx.adapter(len))
        ctx.self.tell(40)
        return counter()

    kit = BehaviorTestKit(Behaviors.setup(setup))
    assert kit.effects() == (effects.AdapterMade(adapters[0], len), effects.Told(kit.self_ref, 40))
    adapters[0].tell("ab")
    assert kit.waiting == (40, "ab")
    assert kit.run_waiting() == 2
    reader = kit.ref()
    kit.self_ref.tell(Get(reader))
    kit.run_waiting()
    assert reader.received == (42,)


def test_background_tasks_are_effects_and_do_not_run() -> None:
    async def work(job: str) -> None:
        raise AssertionError(job)

    async def fetch() -> int:
        raise AssertionError

    kit = BehaviorTestKit(caller())
    kit.run(lambda ctx: ctx.start_soon(work, "job"))
    assert kit.effects() == (effects.StartedSoon(work, ("job",)),)
    kit.run(lambda ctx: ctx.pipe_to_self(fetch(), str, repr))
    piped = kit.expect_effect(effects.PipedToSelf)
    assert piped.name.endswith("fetch")
    assert (piped.message(1), piped.failure(KeyError(1))) == ("1", "KeyError(1)")
    kit.run(lambda ctx: ctx.pipe_to_self(Ready()))
    piped = kit.expect_effect(effects.PipedToSelf)
    assert (piped.name, piped.message(1)) == ("Ready", 1)
    with pytest.raises(KeyError):
        piped.failure(KeyError(1))


def test_context_has_no_deadline() -> None:
    deadlines: list[float] = []
    kit = BehaviorTestKit(caller())
    kit.run(lambda ctx: deadlines.append(ctx.deadline))
    assert deadlines == [math.inf]
    contexts: list[str] = []
    kit.run(lambda ctx: contexts.append(repr(ctx)))
    assert contexts == ["<KitContext of /kit>"]


def test_expect_effect_removes_only_the_first_match() -> None:
    kit = BehaviorTestKit(caller())
    ref = kit.ref("r")
    for number in (1, 2, 3):
        kit.run(partial(tell, ref, number))
    assert kit.expect_effect(lambda effect: effect.message > 1) == effects.Told(ref, 2)
    with pytest.raises(AssertionError, match=r"expected an instance of Spawned, but /kit did:\n    Told\(.*=1\)\n.*=3\)$"):
        kit.expect_effect(effects.Spawned)
    with pytest.raises(AssertionError, match="expected no effects"):
        kit.expect_no_effects()
    assert kit.effects() == (effects.Told(ref, 1), effects.Told(ref, 3))
    with pytest.raises(AssertionError, match="did: nothing"):
        kit.expect_effect(effects.Told(ref, 1))


def test_expect_effect_refuses_an_async_function() -> None:
    async def is_told(effect: object) -> bool:
        return False

    kit: BehaviorTestKit[str] = BehaviorTestKit(Behaviors.receive(lambda ctx, text: ctx.self.tell(text)))
    kit.run("hello")
    with pytest.raises(UsageError, match="is an async function"):
        kit.expect_effect(is_told)


def test_only_entities_have_an_entity_info_and_can_passivate() -> None:
    info = EntityInfo("cart", "a", 3, (1, 2))
    seen: list[EntityInfo] = []
    kit = BehaviorTestKit(caller(), entity=info)
    kit.run(lambda ctx: seen.append(ctx.entity))
    kit.run(lambda ctx: ctx.passivate())
    assert seen == [info]
    kit.expect_effect(effects.Passivated())
    acts: list[Act] = [lambda ctx: ctx.entity, lambda ctx: ctx.passivate()]
    for act in acts:
        with pytest.raises(UsageError, match="is no entity"):
            BehaviorTestKit(caller()).run(act)
