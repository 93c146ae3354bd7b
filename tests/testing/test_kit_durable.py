"""`BehaviorTestKit` with durable and event-sourced behaviours: state, effects and errors."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    EntityInfo,
    OneForOneStrategy,
    SnapshotEvery,
    UsageError,
)
from casty_trio.errors import EncodeError
from casty_trio.testing import BehaviorTestKit, StateChangedError, effects
from tests.durable.accounts import Balance, Deposit, Fail, account
from tests.testing.kit_behaviors import idle


def durable(act: Callable[[ActorContext[Any], Any], Any], initial_state: Any = 0) -> Behavior[Any]:
    """A behaviour that passes its context and state to a function."""
    return Behaviors.durable_state(initial_state=initial_state, on_command=lambda ctx, state, message: act(ctx, state))


def test_effects_follow_the_stored_state() -> None:
    kit = BehaviorTestKit(account("ann"))
    asker = kit.ref("asker")
    kit.run(Deposit(5, asker))
    assert kit.effects() == (effects.StateStored(5), effects.Told(asker, 5))
    kit.run(Balance(asker))
    assert kit.effects() == (effects.Told(asker, 5),)
    assert kit.state == 5


def test_spawn_takes_effect_before_the_commit_and_other_effects_after() -> None:
    def act(ctx: ActorContext[Any], count: int) -> int:
        ctx.self.tell("told")
        ctx.spawn(idle(), "child")
        ctx.timers.once("timer", 1, "expired")
        ctx.timers.cancel("timer")
        ctx.start_soon(print)  # type: ignore[arg-type]
        ctx.pipe_to_self(work())
        ctx.passivate()
        return count + 1

    async def work() -> None: ...

    kit = BehaviorTestKit(durable(act), entity=EntityInfo("counter", "a", 0, (1, 0)))
    kit.run("go")
    spawned, stored, *held = kit.effects()
    assert isinstance(spawned, effects.Spawned)
    assert isinstance(stored, effects.StateStored)
    assert [type(effect) for effect in held] == [
        effects.Told,
        effects.TimerStarted,
        effects.TimerCancelled,
        effects.StartedSoon,
        effects.PipedToSelf,
        effects.Passivated,
    ]
    assert stored.held == tuple(held)


def test_entity_can_store_its_own_ref() -> None:
    kit = BehaviorTestKit(durable(lambda ctx, state: ctx.self, None), entity=EntityInfo("counter", "a", 0))
    kit.run("go")
    assert kit.state == kit.self_ref


def test_failed_handler_stores_and_sends_nothing() -> None:
    kit = BehaviorTestKit(Behaviors.supervise(account("ann"), OneForOneStrategy()))
    asker = kit.ref("asker")
    kit.run(Deposit(5, asker))
    kit.effects()
    kit.run(Fail(asker))
    [restarted] = kit.effects()
    assert isinstance(restarted, effects.Restarted)
    assert asker.received == (5,)
    assert kit.state == 5


def test_handler_of_a_timer_message_can_restart_or_cancel_the_timer() -> None:
    def act(ctx: ActorContext[Any], count: int) -> int:
        if count < 2:
            ctx.timers.once("daily", 1, "report")
        else:
            ctx.timers.cancel("daily")
        return count + 1

    kit = BehaviorTestKit(durable(act))
    kit.run("go")
    kit.fire("daily")
    kit.fire("daily")
    assert kit.state == 3
    with pytest.raises(UsageError, match="no timer 'daily' is running"):
        kit.fire("daily")


def test_handler_sees_its_own_changes_of_a_timer() -> None:
    seen: list[bool] = []

    def act(ctx: ActorContext[Any], count: int) -> int:
        ctx.timers.once("timer", 1, "expired")
        seen.extend((ctx.timers.is_active("timer"), ctx.timers.cancel("timer"), ctx.timers.is_active("timer")))
        return count + 1

    BehaviorTestKit(durable(act)).run("go")
    assert seen == [True, True, False]


def test_stored_timer_survives_a_restart() -> None:
    """D7: a periodic timer is not stored."""

    def act(ctx: ActorContext[Any], count: int) -> int:
        if count == 1:
            raise ValueError(count)
        ctx.timers.once("stored", 1, "expired")
        ctx.timers.periodic("periodic", 1, "expired")
        return count + 1

    kit = BehaviorTestKit(Behaviors.supervise(durable(act), OneForOneStrategy()))
    kit.run("set")
    kit.run("fail")
    with pytest.raises(UsageError, match="no timer 'periodic' is running"):
        kit.fire("periodic")
    kit.fire("stored")


def test_deleting_the_state_restores_the_initial_state() -> None:
    kit = BehaviorTestKit(durable(lambda ctx, state: state + 1 if state < 2 else Behaviors.deleted()))
    for _ in range(3):
        kit.run("next")
    assert kit.effects() == (effects.StateStored(1), effects.StateStored(2), effects.StateDeleted())
    assert kit.state == 0


def test_deleting_the_state_cancels_the_stored_timers() -> None:
    def act(ctx: ActorContext[Any], count: int) -> Any:
        ctx.timers.once(f"timer {count}", 1, "expired")
        return count + 1 if count < 2 else Behaviors.deleted()

    kit = BehaviorTestKit(durable(act))
    for _ in range(3):
        kit.run("next")
    with pytest.raises(UsageError, match=r"there are \['timer 2'\]"):
        kit.fire("timer 1")


@dataclass(frozen=True)
class Cart:
    items: tuple[str, ...]
    owner: Any = None


def test_changing_the_state_object_in_place_is_an_error() -> None:
    def add(ctx: Any, items: list[str]) -> list[str]:
        items.append("tea")
        return items

    def add_and_forget(ctx: Any, items: list[str]) -> Behavior[Any]:
        items.append("tea")
        return Behaviors.same()

    for act in (add, add_and_forget):
        kit = BehaviorTestKit(Behaviors.supervise(durable(act, []), OneForOneStrategy()))
        with pytest.raises(StateChangedError, match="return a new object"):
            kit.run("go")
    kit = BehaviorTestKit(durable(lambda ctx, items: [*items, "tea"], []))
    kit.run("go")
    assert kit.state == ["tea"]


def test_state_may_contain_refs_of_entities_only() -> None:
    kit = BehaviorTestKit(durable(lambda ctx, cart: Cart((), ctx.system.entity_ref("user", "ann")), Cart(())))
    kit.run("go")
    kit.run("go")
    kit = BehaviorTestKit(durable(lambda ctx, cart: Cart((), ctx.self), Cart(())))
    with pytest.raises(EncodeError, match=r"Cart\.owner cannot be encoded: .*cannot be stored"):
        kit.run("go")


def test_message_to_another_entity_is_an_effect() -> None:
    def act(ctx: ActorContext[Any], count: int) -> int:
        ctx.system.entity_ref("account", "bob").tell("credit")
        return count + 1

    kit = BehaviorTestKit(durable(act))
    kit.run("transfer")
    assert kit.effects() == (effects.StateStored(1), effects.Told(kit.entity_ref("account", "bob"), "credit"))
    assert kit.entity_ref("account", "bob").received == ("credit",)


def test_events_are_stored_before_the_reply() -> None:
    def on_command(ctx: Any, total: int, message: ActorRef[int]) -> Behavior[Any]:
        return Behaviors.persisted([1, 2], Behaviors.stopped() if total else None, reply=lambda: message.tell(total + 3))

    def on_event(total: int, event: int) -> int:
        return total + event

    behavior = Behaviors.event_sourced(
        initial_state=0, on_command=on_command, on_event=on_event, snapshot_policy=SnapshotEvery(3)
    )
    kit = BehaviorTestKit(behavior)
    asker = kit.ref("asker")
    kit.run(asker)
    assert kit.effects() == (effects.EventsStored((1, 2)), effects.Told(asker, 3))
    kit.run(asker)
    assert kit.state == 6
    assert kit.stopped


def test_handler_that_returns_no_state_is_an_error() -> None:
    with pytest.raises(UsageError, match="return the new state"):
        BehaviorTestKit(durable(lambda ctx, state: None)).run("go")


def test_state_of_other_behaviours_is_none() -> None:
    assert BehaviorTestKit(idle()).state is None
