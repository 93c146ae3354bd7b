"""Detects waits that could never end, because the actor waits for the caller.

Asks form a cycle when the handler of the asked actor waits for an ask itself, the actor that it asked waits for the next
one, and so on, up to the handler that asks now. The search needs no record per message: the open asks of a handler are in
`ActorTask.asks`, and `ReplySlot.held_by` leads to the actor that has the message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from casty_trio._actors.actor_task import ActorTask, running_task
from casty_trio._actors.current_message import CurrentMessage
from casty_trio._base.failures import circular_ask_error
from casty_trio.errors import UsageError

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell
    from casty_trio._actors.refs import ReplySlot


def refuse_self_wait(cell: ActorCell[Any]) -> None:
    """Raise if the caller is a handler that would wait for the end of its own actor or of an ancestor.

    Raises:
        UsageError: the caller is such a handler. An actor ends after its handlers, so neither would end.
    """
    caller = actor_running_in(cell.runtime, running_task())
    if caller is not None and not cell.ended and f"{caller.path}/".startswith(f"{cell.path}/"):
        raise UsageError(
            f"{caller.path} would wait for {cell.path}, which cannot end before: return Behaviors.stopped(), or wait in a "
            "task of ctx.start_soon(...), which ends with its actor"
        )


def actor_running_in(runtime: object, task: ActorTask | None) -> ActorCell[Any] | None:
    """Return the actor whose handlers ``task`` runs; None for a background task, or an actor of another ``runtime``."""
    cell = None if task is None else cast("ActorCell[Any]", task.cell)  # only cells have tasks
    return cell if cell is not None and cell.task is task and cell.runtime is runtime else None


def refuse_circular_ask(asked: ActorCell[Any]) -> None:
    """Raise if an actor cannot reply to the caller because its current handler waits, directly or not, for the caller.

    Raises:
        CircularAskError: the handler waits for the caller; `SelfAskError` if the caller is the actor itself.
    """
    caller = running_task()
    if caller is None:  # no actor can wait for this caller; the search would take long if the handler has many open asks
        return
    seen = {asked}
    todo = [(asked, [asked.path])]  # actors, each with the paths from the asked one to it
    while todo:
        cell, paths = todo.pop()
        if cell.task is None or waits_in_receive(cell):
            continue
        if cell.task is caller:
            raise circular_ask_error([cell.path, *paths])
        for slot in cell.task.asks.values():
            target = blocking_actor(slot)
            if target is not None and target not in seen:
                seen.add(target)
                todo.append((target, [*paths, target.path]))


def is_held(slot: ReplySlot) -> bool:
    """Whether the message of an ask still waits in a routing buffer of this node, for example because its shard moves."""
    return slot.carrier is None and getattr(slot, "held_by", None) is None


def blocking_actor(slot: ReplySlot) -> ActorCell[Any] | None:
    """The actor whose current handler has to end before an ask can get its reply.

    None if the ask is still being delivered, or if its message was handled without a reply: then another actor may reply.
    """
    holder: Any = getattr(slot, "held_by", None)
    if isinstance(holder, CurrentMessage):
        holder = holder.ref if holder.slot is slot else None
    return None if slot.closed or holder is None or waits_in_receive(holder.cell) else cast("ActorCell[Any]", holder.cell)


def waits_in_receive(cell: ActorCell[Any]) -> bool:
    """Whether the actor is a `Behaviors.task` that waits in ``receive``, so that it can take another message."""
    return cell.behavior.task is not None and cell.busy_since is None
