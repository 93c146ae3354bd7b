"""Unreadable changes: a change is refused if a restarted program could not read it."""

from dataclasses import dataclass
from typing import Any

import pytest

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from casty_trio.errors import ActorFailedError, SettingsError
from casty_trio.events import StateRecoveryFailed
from casty_trio.stores import MemoryStore

pytestmark = pytest.mark.anyio


@dataclass(frozen=True)
class Paid:
    amount: int


@dataclass(frozen=True)
class Pending:
    amount: int


@dataclass(frozen=True)
class Order:
    status: Pending


@dataclass(frozen=True)
class Unannotated:
    amount: int


async def _failure(behavior: Behavior[Any]) -> str:
    """Return the error of a behaviour that gets a reply ref."""
    async with ActorSystem(store=MemoryStore()) as system:
        with pytest.raises(ActorFailedError) as caught:
            await system.ask(system.spawn(behavior), lambda reply_to: reply_to)
    return str(caught.value)


def _payments(event: Any, on_event: Any, tags: Any = None) -> Behavior[ActorRef[str]]:
    def on_command(ctx: ActorContext[ActorRef[str]], total: int, reply_to: ActorRef[str]) -> Behavior[ActorRef[str]]:
        return Behaviors.persisted([event], reply=lambda: reply_to.tell("paid"))

    return Behaviors.event_sourced(
        initial_state=0, on_command=on_command, on_event=on_event, entity_id="payments", tags=tags
    )


async def test_value_of_a_wrong_type_is_refused() -> None:
    def on_command(ctx: ActorContext[ActorRef[str]], state: Paid, reply_to: ActorRef[str]) -> Paid:
        reply_to.tell("stored")
        half: Any = state.amount / 2
        return Paid(half)

    account = Behaviors.durable_state(initial_state=Paid(10), on_command=on_command, entity_id="ann")
    assert "Paid cannot be stored, because it could not be read again" in await _failure(account)


async def test_value_of_another_class_than_its_annotation_is_refused() -> None:
    """Its fields alone would fit, so a restarted program would read a `Pending`."""

    def on_command(ctx: ActorContext[ActorRef[str]], state: Order, reply_to: ActorRef[str]) -> Order:
        paid: Any = Paid(1)
        return Order(paid)

    order = Behaviors.durable_state(initial_state=Order(Pending(1)), on_command=on_command, entity_id="ann")
    assert "Order contains a tests.durable.engine.test_unreadable_changes.Paid" in await _failure(order)


async def test_event_class_without_annotation_is_refused() -> None:
    payments = _payments(Unannotated(5), lambda total, event: total + event.amount)
    assert "Unannotated cannot be stored, because a restarted program would not know it" in await _failure(payments)


async def test_event_handler_without_a_new_state_is_refused() -> None:
    def on_event(total: int, event: Paid) -> None:
        """A forgotten ``return``."""

    assert "on_event returned None for Paid(amount=5): return the new state" in await _failure(_payments(Paid(5), on_event))


async def test_single_tag_without_a_list_is_refused() -> None:
    """Its letters would become the tags."""
    payments = _payments(5, lambda total, event: total + event, tags=lambda event: "transfer")
    assert "tags returned 'transfer' for 5: return a list of tags" in await _failure(payments)


async def test_durable_state_refuses_the_events_of_a_previous_version() -> None:
    def on_event(total: int, event: Paid) -> int:
        return total + event.amount

    def on_command(ctx: ActorContext[ActorRef[int]], total: int, reply_to: ActorRef[int]) -> int:
        return total

    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        assert await system.ask(system.spawn(_payments(Paid(5), on_event)), lambda reply_to: reply_to) == "paid"
    changed = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="payments")
    async with ActorSystem(store=store) as system, system.events(StateRecoveryFailed) as failures:
        ref = system.spawn(changed)
        failed = await anext(failures)
        assert isinstance(failed, StateRecoveryFailed)
        assert failed.ref == ref
        assert "was event-sourced, and its state is in its events" in str(failed.failure)
        assert "update this node if others run a newer program" in str(failed.failure)  # in the middle of a deployment


def test_single_event_without_a_list_is_refused() -> None:
    event: Any = Paid(5)
    with pytest.raises(SettingsError, match=r"events must be a list of events, not Paid\(amount=5\)"):
        Behaviors.persisted(event)
