"""The open work of an entity or a singleton. A planned stop, and the move of a shard, wait for it. Open work is

- an ask that the actor has received and not replied to yet, as long as the asker waits for the reply,
- a background task that it has started because of a message (`BackgroundTask.patience`),
- a message that one of its children handles or has in its mailbox, and
- a change of its state that is not stored yet.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from casty_trio._actors.actor_task import ActorTask, running_task
from casty_trio._actors.refs import repeat_or_fail
from casty_trio._actors.watches import Watches
from casty_trio._base.deadlines import DeadlineHeap
from casty_trio.errors import ActorStoppedError

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell
    from casty_trio._actors.refs import ReplySlot
    from casty_trio._actors.supervision.children import BackgroundTask


class OpenWork:
    """The unfinished work that delays an actor's passivation or move: asks, background tasks, busy children, commits."""

    __slots__ = ("_asks", "_cell")

    def __init__(self, cell: ActorCell[Any]) -> None:
        self._cell = cell
        self._asks: DeadlineHeap[ReplySlot] | None = None  # by the time of their arrival

    def exists(self, waited: float = 0.0) -> bool:
        """Whether open work still delays a passivation or move that has waited for ``waited`` seconds.

        Busy children and the tasks of ``ctx.start_soon`` count only for a limited time.
        """
        if self.has_asks or self._cell.extras.is_storing or self._background_tasks(waited):
            return True
        return waited < self._cell.runtime.all_settings.entities.stop_timeout and self.has_busy_children

    @property
    def started_at(self) -> float:
        """The start of the oldest open work, in scheduler time; infinity if there is none.

        Asks do not count while the actor stores a change, because their replies may only wait for the commit.
        """
        asks = self._asks if self.has_asks and not self._cell.extras.is_storing else None
        started_at = [] if asks is None else [asks.earliest]
        started_at += [task.started_at for task in self._background_tasks()]
        started_at += [cell.busy_since for cell in self._descendants() if cell.busy_since and cell.handles_message]
        return min(started_at, default=math.inf)

    def describe(self) -> str:
        """The work that is lost if the actor stops now, for the log; empty if there is none."""
        counts = {
            "handlers": int(self._cell.current.message is not None and self._cell.behavior.handler is not None),
            "background tasks": len(self._background_tasks()),
            "asks without a reply": 0 if self._asks is None else self._asks.open,
        }
        return ", ".join(f"{name}: {count}" for name, count in counts.items() if count)

    # --- Asks ---------------------------------------------------------------------------------------------------------

    @property
    def has_asks(self) -> bool:
        """Whether the actor has handled asks to which it has not replied yet."""
        return self._asks is not None and any(True for _ in self._asks)

    @property
    def needs_messages(self) -> bool:
        """Whether the actor has open asks but no background task, so that it may need another message to reply."""
        return self.has_asks and not self._background_tasks()

    def add_ask(self, slot: ReplySlot) -> None:
        """Count an ask as open work, because its handler has returned without a reply."""
        if self._asks is None:
            self._asks = DeadlineHeap()
        self._asks.due(-math.inf)  # forget the oldest asks if they have ended
        self._asks.add(self._cell.runtime.clock(), slot)
        if slot.carrier is None or isinstance(slot.carrier, Watches):
            slot.carrier = self

    def ask_ended(self, slot: ReplySlot) -> None:
        """Forget an ask that is over."""
        if slot.watched:
            self._cell.ref.remove_watcher(slot)
        if self._asks is not None:
            self._asks.due(-math.inf)  # an idle actor must not keep the connection of the last asker
        slot.carrier = None  # the heap of deadlines may keep the ask for a while: it must not keep the actor

    def end(self, *, fail_asks: bool) -> None:
        """Forget the asks to which the actor has not replied, because it has ended.

        With ``fail_asks``, each ask is retried or fails with `ActorStoppedError`. Otherwise the asks stay open, and any
        actor that has got their reply refs may still reply.
        """
        for slot in self._asks.due(math.inf) if fail_asks and self._asks is not None else ():
            repeat_or_fail(slot, ActorStoppedError(f"{self._cell.path} had to stop before it replied"))
        self._asks = None

    # --- Children and background tasks --------------------------------------------------------------------------------

    @property
    def has_busy_children(self) -> bool:
        """Whether an actor below this one handles a message, or has one in its mailbox."""
        children = self._cell.children
        return children is not None and any(cell.mailbox.items or cell.handles_message for cell in children.descendants())

    @property
    def tasks(self) -> list[ActorTask | None]:
        """The tasks that do open work: background tasks, and the actors below this one."""
        return [each.task for each in self._background_tasks()] + [cell.task for cell in self._descendants()]

    @property
    def includes_caller(self) -> bool:
        """Whether the calling code is itself a part of this open work: a descendant of the actor, or a background task."""
        children = self._cell.children
        return children is not None and children.does_open_work(running_task())

    def _background_tasks(self, waited: float = 0.0) -> list[BackgroundTask]:
        return [] if self._cell.children is None else self._cell.children.open_work(waited)

    def _descendants(self) -> list[ActorCell[Any]]:
        return [] if self._cell.children is None else list(self._cell.children.descendants())
