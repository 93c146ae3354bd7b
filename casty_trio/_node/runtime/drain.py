"""Lets the actors of a leaving node handle the messages that they have accepted (C8).

This concerns services, subscribers, and entities that cannot move: no other node takes over their mailboxes. The waits poll,
because an event would cost time for each message.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, TypeAlias

import anyio
from anyio.lowlevel import checkpoint_if_cancelled

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.mailbox.items import PipedResult
from casty_trio._base.event_loop import current_time
from casty_trio._cluster.pubsub.topic_subscribers import is_forwarding_ref
from casty_trio._cluster.receptionist.replication import RegistryService
from casty_trio._cluster.remote.node import Node
from casty_trio._cluster.sharding.leaving import ShardHandOver
from casty_trio._node.runtime.polling import wait_until

Cell: TypeAlias = ActorCell[Any]

GRACE_ADVICE: Final = "raise ActorSettings.grace, or send less"
LATE_ADVICE: Final = (
    "they came after the stop had begun. Send to the actors of a current listing, and await all steps of a request in one "
    "pipe_to_self"
)


class MailboxDrain:
    """Waits for the mailboxes of a leaving node, and warns about the messages that remain.

    Parameters:
        node: finds the registered actors.
        services: the registry of the services.
        topics: the registry of the subscribers, and of the actors that are reached by their path.
        shards: finds the entities that cannot move.
    """

    def __init__(self, node: Node, services: RegistryService, topics: RegistryService, shards: ShardHandOver) -> None:
        self._node = node
        self._services = services
        self._topics = topics
        self._shards = shards
        self._grace_left = node.runtime.settings.grace
        self._accepted: dict[Cell, int] = {}  # the value that `_count_handled` reaches if the actor loses nothing

    async def wait(self) -> None:
        """Wait until the queued messages are handled. All calls together take at most one grace period."""
        deadline = current_time() + self._grace_left
        self._grace_left = 0.0  # after a second Ctrl-C, the next phase must not wait again
        with anyio.CancelScope(deadline=deadline):
            # All actors work meanwhile. This order also covers what a service publishes, or tells an entity.
            await _wait_for_work(self._registered(self._services))
            await _wait_for_work(self._registered(self._topics))
            await _wait_for_work(self._shards.staying_entities())
        self._grace_left = max(deadline - current_time(), 0.0)

    async def record_rest(self) -> None:
        """Record the queued messages for `warn_about_rest`. Call it before actors stop, which empties their mailboxes."""
        await checkpoint_if_cancelled()  # a cancellation is no planned stop
        cells = [*self._registered(self._services), *self._registered(self._topics), *self._shards.staying_entities()]
        while cells:
            self._accepted.update(
                {cell: _count_handled(cell) + count for cell in cells if (count := _count_unhandled(cell))}
            )
            cells = _children_of(cells)

    async def warn_about_rest(self) -> None:
        """Log one warning with the number of recorded messages that were dropped. Call it after the actors have ended."""
        lost = {cell.path: count for cell, total in self._accepted.items() if (count := total - _count_handled(cell)) > 0}
        self._accepted.clear()
        if lost:
            text = "this node has stopped with %d unhandled messages, for %.200s: %s"
            advice = LATE_ADVICE if self._grace_left else GRACE_ADVICE
            self._node.cluster_log.warning(text, sum(lost.values()), ", ".join(lost), advice)

    def _registered(self, registry: RegistryService) -> list[Cell]:
        """The actors of this node in a registry, except entities and singletons, whose messages move with them."""
        refs = [self._node.peers.find_actor(entry.path, entry.incarnation) for entry in registry.state.own]
        return [ref.cell for ref in refs if ref is not None and not (is_forwarding_ref(ref) or ref.cell.policy.is_hosted)]


def _has_handled(cell: Cell, appended: int) -> bool:
    """Whether an actor is done with the first ``appended`` items that have entered its mailbox."""
    if cell.ended or not (cell.has_handler or cell.queued):  # a start that no message waits for may never end
        return True
    is_handling = cell.current.message is not None
    finished = cell.mailbox.appended - len(cell.mailbox.items) - is_handling
    return finished >= appended and not cell.extras.used_stash


async def _wait_for_work(cells: list[Cell]) -> None:
    """Wait for the queued messages of actors, and for the work that they pass to children and to ``pipe_to_self``."""
    await _wait_for_mailboxes(cells)
    parents = [cell for cell in cells if cell.children is not None]
    if not parents:
        return
    now = current_time()
    await _wait_for_each(parents, lambda cell: not _count_pipes(cell, now))
    await _wait_for_mailboxes(parents)  # they may pass the results on to their children
    await _wait_for_work(_children_of(parents))
    await _wait_for_mailboxes(parents)  # for the replies of the children


async def _wait_for_mailboxes(cells: list[Cell]) -> None:
    appended = {cell: cell.mailbox.appended for cell in cells}  # later messages do not prolong the wait
    await _wait_for_each(cells, lambda cell: _has_handled(cell, appended[cell]))


async def _wait_for_each(cells: list[Cell], is_done: Callable[[Cell], bool]) -> None:
    for cell in cells:
        if not is_done(cell):  # most are idle, and need no cancel scope
            await wait_until(partial(is_done, cell), math.inf)


def _count_pipes(cell: Cell, before: float = math.inf) -> int:
    """The number of running tasks of ``pipe_to_self`` that have started by the time ``before``."""
    tasks = [] if cell.children is None else cell.children.open_work()
    return sum(task.patience == math.inf and task.started_at <= before for task in tasks)


def _children_of(cells: Iterable[Cell]) -> list[Cell]:
    return [child for cell in cells if cell.children is not None for child in cell.children.cells.values()]


def _count_unhandled(cell: Cell) -> int:
    """The number of messages that an actor would lose by stopping now, including the results of ``pipe_to_self``."""
    running = 0 if cell.policy.is_hosted else _count_pipes(cell)  # an entity has its own warning about cancelled tasks
    return cell.queued + running + sum(type(item) is PipedResult for item in cell.mailbox.items)


def _count_handled(cell: Cell) -> int:
    """The number of messages from senders and from ``pipe_to_self`` that an actor has handled."""
    return cell.handled - cell.dispatcher.own_messages
