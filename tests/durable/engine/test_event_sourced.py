"""`Behaviors.event_sourced`, and the conversion of stored states and events to new versions of their classes."""

from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from typing import Any

import pytest

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, OneForOneStrategy, SnapshotEvery, message
from casty_trio._base.interfaces.events import StateRecovered
from casty_trio._stores.records import StoredEvent
from casty_trio._wire.serialization.types import type_names
from casty_trio.errors import ActorFailedError, OutcomeUnknownError
from casty_trio.stores import MemoryStore

pytestmark = pytest.mark.anyio


@dataclass(frozen=True)
class Deposited:
    amount: int


@dataclass(frozen=True)
class Deposit:
    amount: int
    reply_to: ActorRef[int]


def deposit(amount: int) -> Callable[[ActorRef[int]], Deposit]:
    return lambda reply_to: Deposit(amount, reply_to)


def ledger(snapshot_policy: SnapshotEvery | None = None) -> Behavior[Deposit]:
    def on_command(ctx: ActorContext[Deposit], balance: int, command: Deposit) -> Behavior[Deposit]:
        events = [Deposited(1)] * command.amount
        return Behaviors.persisted(events, reply=lambda: command.reply_to.tell(balance + command.amount))

    def on_event(balance: int, event: Deposited) -> int:
        return balance + event.amount

    def tags(event: Deposited) -> list[str]:
        return ["money"]

    return Behaviors.event_sourced(
        initial_state=0,
        on_command=on_command,
        on_event=on_event,
        entity_id="ledger",
        snapshot_policy=snapshot_policy,
        tags=tags,
    )


@pytest.mark.parametrize(("policy", "replayed"), [(None, 25), (SnapshotEvery(10), 5)])
async def test_state_is_computed_from_the_events(policy: SnapshotEvery | None, replayed: int) -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ref = system.spawn(ledger(policy))
        for total in (5, 10, 15, 20, 25):
            assert await system.ask(ref, deposit(5)) == total
    async with ActorSystem(store=store) as system, system.events(StateRecovered) as recovered:
        ref = system.spawn(ledger(policy))
        assert await system.ask(ref, deposit(1)) == 26
        event = await anext(recovered)
        assert isinstance(event, StateRecovered)
        assert event.events == replayed
    assert len(await store.events("money", 0, 100)) == 26


@pytest.mark.parametrize("size", [1, 10_000])
async def test_failed_handler_keeps_the_state(size: int) -> None:
    """The actor keeps small events in memory, and otherwise the encoded state."""

    def on_command(ctx: Any, items: list[str], command: ActorRef[int] | str) -> Behavior[Any]:
        if not isinstance(command, str):
            return Behaviors.persisted([], reply=lambda: command.tell(len(items)))
        return Behaviors.persisted([command * size])

    def on_event(items: list[str], event: str) -> list[str]:
        items.append(event)
        if event.startswith("bad"):
            raise ValueError(event[:3])
        return items

    behavior = Behaviors.event_sourced(
        initial_state=list[str](), on_command=on_command, on_event=on_event, entity_id="items"
    )
    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(Behaviors.supervise(behavior, OneForOneStrategy()))
        for item in [*["tea"] * 10, "bad", "cake"]:
            ref.tell(item)
        assert await system.ask(ref, lambda reply_to: reply_to) == 11


async def test_command_without_events_stores_nothing() -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        assert await system.ask(system.spawn(ledger()), deposit(0)) == 0
    assert await store.events(None, 0, 10) == []


async def test_deleted_actor_starts_with_its_initial_state_and_keeps_its_events() -> None:
    def on_command(ctx: Any, count: int, command: ActorRef[int] | str) -> Behavior[Any]:
        if not isinstance(command, str):
            return Behaviors.persisted([], reply=lambda: command.tell(count))
        return Behaviors.deleted() if command == "delete" else Behaviors.persisted([command])

    behavior = Behaviors.event_sourced(
        initial_state=0, on_command=on_command, on_event=lambda count, event: count + 1, entity_id="items"
    )
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ref = system.spawn(behavior)
        for command in ("tea", "jam", "delete", "cake"):
            ref.tell(command)
        assert await system.ask(ref, lambda reply_to: reply_to) == 1
    async with ActorSystem(store=store) as system:
        assert await system.ask(system.spawn(behavior), lambda reply_to: reply_to) == 1
    assert len(await store.events(None, 0, 10)) == 3


async def test_actor_adds_no_event_after_the_database_has_lost_one() -> None:
    """A replica without the last commits has taken over."""
    store = MemoryStore()
    database = store._database.connection
    async with ActorSystem(store=store) as system:
        ref = system.spawn(ledger())
        await system.ask(ref, deposit(1))
        replica = database.serialize()
        await system.ask(ref, deposit(1))
        database.deserialize(replica)
        with pytest.raises(OutcomeUnknownError):
            await system.ask(ref, deposit(1))


async def test_actor_does_not_start_without_all_its_events() -> None:
    class IncompleteStore(MemoryStore):
        async def replay(self, kind: str, entity_id: str, after: int, limit: int) -> list[StoredEvent]:
            return (await super().replay(kind, entity_id, after, limit))[1:]

    store = IncompleteStore()
    async with ActorSystem(store=store) as system:
        await system.ask(system.spawn(ledger()), deposit(2))
    async with ActorSystem(store=store) as system:
        with pytest.raises(ActorFailedError, match="it was deleted just now, or the store has lost events"):
            await system.ask(system.spawn(ledger()), deposit(1))


async def test_actor_does_not_start_if_on_event_returns_none_for_a_stored_event() -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        await system.ask(system.spawn(ledger()), deposit(1))

    def on_event(balance: int, event: Deposited) -> Any:
        return None

    behavior = Behaviors.event_sourced(
        initial_state=0, on_command=lambda ctx, state, command: Behaviors.same(), on_event=on_event, entity_id="ledger"
    )
    async with ActorSystem(store=store) as system:
        with pytest.raises(ActorFailedError, match="on_event returned None for Deposited"):
            await system.ask(system.spawn(behavior), deposit(1))


# --- Versions ---------------------------------------------------------------------------------------------------------


def _profile(fields: type, state: Any) -> Behavior[Any]:
    def on_command(ctx: Any, profile: Any, command: Any) -> Any:
        if command is not None:
            command.tell(repr(profile))
            return Behaviors.same()
        return state

    on_command.__annotations__["profile"] = fields
    return Behaviors.durable_state(initial_state=state, on_command=on_command, entity_id="ann")


def _define(upcasters: list[Any], fields: dict[str, Any], wire_name: str = "test.Profile") -> Any:
    """Define a new version of the class `Profile`, which replaces the previous version."""
    namespace: dict[str, Any] = {"__annotations__": {name: type(value) for name, value in fields.items()}, **fields}
    cls: Any = dataclass(frozen=True)(type("Profile", (), {**namespace, "__module__": __name__, "__qualname__": "Profile"}))
    type_names._named.pop("test.Profile", None)
    return message(wire_name, upcasters=upcasters)(cls)


async def _stored(store: MemoryStore, cls: Any, **changes: Any) -> str:
    async with ActorSystem(store=store) as system:
        ref = system.spawn(_profile(cls, cls(**changes)))
        if changes:
            ref.tell(None)
        found: str = await system.ask(ref, lambda reply_to: reply_to)
        return found


async def test_older_versions_are_converted() -> None:
    store = MemoryStore()
    await _stored(store, _define([], {"name": "?"}), name="Ann Lee")
    assert await _stored(store, _define([], {"name": "?", "city": "Rome"})) == "Profile(name='Ann Lee', city='Rome')"

    def split(fields: dict[str, Any]) -> dict[str, Any]:
        first, last = fields["name"].split()
        return {"first": first, "last": last}

    newer = _define([split], {"first": "?", "last": "?"})
    assert await _stored(store, newer) == "Profile(first='Ann', last='Lee')"
    await _stored(store, newer, first="Bob")
    with pytest.raises(ActorFailedError, match="update this node"):
        await _stored(store, _define([], {"name": "?"}))


async def test_error_after_a_new_name_tells_to_keep_the_old_one() -> None:
    """Also if the class had upcasters, so that its version is above 1."""
    store = MemoryStore()
    await _stored(store, _define([dict], {"name": "?"}), name="Ann")
    with pytest.raises(ActorFailedError, match="if you have moved or renamed it, give it this name with @message"):
        await _stored(store, _define([dict], {"name": "?"}, "test.Customer"))


async def test_stored_state_needs_a_class_that_the_handler_allows() -> None:
    customer = _define([], {"name": "?"}, "test.Customer")
    other: Any = make_dataclass("Other", [], frozen=True)
    store = MemoryStore()
    await _stored(store, customer, name="Ann")
    async with ActorSystem(store=store) as system:
        with pytest.raises(ActorFailedError, match="allow both classes"):
            await system.ask(system.spawn(_profile(other, other())), lambda reply_to: reply_to)
        converts = system.spawn(_profile(other | customer, other()))
        assert await system.ask(converts, lambda reply_to: reply_to) == "Profile(name='Ann')"


async def test_state_of_a_class_that_the_handler_does_not_allow_is_not_stored() -> None:
    def on_command(ctx: Any, state: Deposited, command: Deposit) -> Any:
        return command

    behavior = Behaviors.durable_state(initial_state=Deposited(0), on_command=on_command, entity_id="ann")
    async with ActorSystem(store=MemoryStore()) as system:
        with pytest.raises(ActorFailedError, match=r"does not allow a state of the class .*\.Deposit"):
            await system.ask(system.spawn(behavior), deposit(1))


async def test_snapshot_of_a_class_that_the_handler_does_not_allow_is_not_stored(caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise, the actor could not start again."""
    profile = _define([], {"name": "?"})

    def on_command(ctx: Any, state: Deposited, command: Deposit) -> Any:
        return Behaviors.persisted([Deposited(1)], reply=lambda: command.reply_to.tell(1))

    behavior: Behavior[Deposit] = Behaviors.event_sourced(
        initial_state=Deposited(0),
        on_command=on_command,
        on_event=lambda state, event: profile(),
        entity_id="ann",
        snapshot_policy=SnapshotEvery(2),
    )
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ref = system.spawn(behavior)
        await system.ask(ref, deposit(1))
        await system.ask(ref, deposit(1))
    assert "does not allow a state of the class" in caplog.text
    async with ActorSystem(store=store) as system:
        assert await system.ask(system.spawn(behavior), deposit(1)) == 1


async def test_upcasters_of_a_class_inside_the_state_cause_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    inner = _define([dict], {"name": "?"})
    await _stored(MemoryStore(), make_dataclass("Group", [("leader", inner)], frozen=True), leader=inner())
    assert "has upcasters, which are not called for values inside" in caplog.text
