"""Durable behaviours: the type of the state, and the results of handlers."""

from dataclasses import dataclass
from typing import assert_type

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors, PersistedEvent, SnapshotEvery
from tests.typing.messages import Add, Message

Handler = ActorContext[Message]


@dataclass(frozen=True)
class Added:
    amount: int


def count(ctx: Handler, total: int, message: Message) -> int | Behavior[Message]:
    return total + message.amount if isinstance(message, Add) else Behaviors.same()


def count_only(ctx: Handler, total: int, message: Message) -> int:
    return total


def collect(ctx: Handler, items: tuple[int, ...], message: Message) -> tuple[int, ...] | Behavior[Message]:
    return (*items, 1)


def collect_list(ctx: Handler, items: list[int], message: Message) -> list[int] | Behavior[Message]:
    return [*items, 1]


def collect_dict(ctx: Handler, items: dict[str, int], message: Message) -> dict[str, int] | Behavior[Message]:
    return items


def maybe(ctx: Handler, added: Added | None, message: Message) -> Added | Behavior[Message]:
    return Added(1)


def states() -> None:
    assert_type(Behaviors.durable_state(initial_state=0, on_command=count), Behavior[Message])
    assert_type(Behaviors.durable_state(initial_state=0, on_command=count_only), Behavior[Message])
    assert_type(Behaviors.durable_state(initial_state=(), on_command=collect), Behavior[Message])
    assert_type(Behaviors.durable_state(initial_state=[], on_command=collect_list), Behavior[Message])
    assert_type(Behaviors.durable_state(initial_state={}, on_command=collect_dict), Behavior[Message])
    assert_type(Behaviors.durable_state(initial_state=None, on_command=maybe), Behavior[Message])


def persist(ctx: Handler, total: int, message: Message) -> Behavior[Message]:
    return Behaviors.persisted([Added(1)], Behaviors.stopped(), reply=lambda: ctx.log.info("stored"))


def persist_list(ctx: Handler, total: list[int], message: Message) -> Behavior[Message]:
    return Behaviors.persisted([Added(1)])


def add(total: int, event: Added) -> int:
    return total + event.amount


def add_list(total: list[int], event: Added) -> list[int]:
    return [*total, event.amount]


def tags(event: Added) -> list[str]:
    return []


def events() -> None:
    ledger = Behaviors.event_sourced(
        initial_state=0, on_command=persist, on_event=add, snapshot_policy=SnapshotEvery(10), tags=tags
    )
    assert_type(ledger, Behavior[Message])
    assert_type(Behaviors.event_sourced(initial_state=[], on_command=persist_list, on_event=add_list), Behavior[Message])


async def read(system: ActorSystem) -> None:
    def add_to_table(stored: PersistedEvent[Added | str]) -> None: ...

    system.spawn(Behaviors.projection(add_to_table, Added, str), "table")
    Behaviors.projection(add_to_table, Added(1))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    async for stored in system.persisted_events(Added, tag="money", after=5):
        assert_type(stored, PersistedEvent[Added])
        assert_type(stored.event.amount, int)

    system.persisted_events(Added(1))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def wrong_result(ctx: Handler, total: int, message: Message) -> str:
    return "text"


def no_result(ctx: Handler, total: int, message: Message) -> None: ...


async def waiting(ctx: Handler, total: int, message: Message) -> int:
    return total


def add_text(total: int, event: Added) -> str:
    return "text"


def refused() -> None:
    Behaviors.durable_state(initial_state="text", on_command=count)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.durable_state(initial_state=0, on_command=wrong_result)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.durable_state(initial_state=0, on_command=no_result)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.durable_state(initial_state=0, on_command=waiting)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.durable_state(initial_state=0, on_command=persist_list)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.event_sourced(initial_state=0, on_command=persist, on_event=add_text)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.event_sourced(initial_state="text", on_command=persist, on_event=add)  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    Behaviors.event_sourced(initial_state=0, on_command=count, on_event=add)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    Behaviors.event_sourced(initial_state=0, on_command=persist, on_event=add, snapshot_policy=10)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    wrong: Behavior[str] = Behaviors.durable_state(initial_state=0, on_command=count)  # type: ignore[arg-type] # pyright: ignore[reportAssignmentType]
    print(wrong)
