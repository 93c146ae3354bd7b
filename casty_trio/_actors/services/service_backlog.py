"""Passes the unstarted messages of a stopped instance on to other instances of its service (R3).

An ask returns to its caller, which asks another instance: a reply could not return through a node that ends. A tell has no
caller that waits, so this system sends it on. If no instance has room, the tell waits here for the grace period.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import anyio

from casty_trio._actors.reply_slot import ReplySlot
from casty_trio._actors.services.instance_choice import Instance, InstanceChoice, has_room
from casty_trio._base.refs.ref import ActorRef
from casty_trio._base.refs.service_message import ServiceMessage
from casty_trio.errors import AskError, MailboxFullError, UsageError

if TYPE_CHECKING:
    from casty_trio._actors.base_runtime import BaseRuntime

POLL_INTERVAL: Final = 0.01
"""Seconds between two checks for room. Each check can refill half the queue of each connection."""

NO_ROOM: Final = "its instance has stopped, and no other one has taken it within ActorSettings.grace"


class WaitingTell(NamedTuple):
    """A tell that the instance ``stopped`` has left. It becomes a dead letter at ``deadline``, in scheduler time."""

    envelope: ServiceMessage
    stopped: ActorRef[Any]
    deadline: float


class ServiceBacklog:
    """The messages by key that the stopped instances of one system have left."""

    def __init__(self, runtime: BaseRuntime, choice: InstanceChoice) -> None:
        self._runtime = runtime
        self._choice = choice
        self._waiting: dict[str, deque[WaitingTell]] = {}  # by service; no queue is empty
        self._emptied: anyio.Event | None = None
        self._is_closed = False

    def pass_on(self, envelope: ServiceMessage, slot: ReplySlot | None, stopped: ActorRef[Any]) -> bool:
        """Take over a message of the instance ``stopped``. Returns False if no other instance could get it."""
        name = envelope.service
        instance = self._choice.choose_substitute(name, stopped)
        if instance is None:
            return False
        if slot is not None:
            slot.fail(AskError(f"{stopped.path} has stopped before it started to handle the message"))
            return True
        if has_room(instance):
            return _send(envelope, instance)
        if self._is_closed:
            return False

        runtime = self._runtime
        if not self._waiting:
            runtime.call_later(POLL_INTERVAL, self._poll)
        tell = WaitingTell(envelope, stopped, runtime.clock() + runtime.settings.grace)
        self._waiting.setdefault(name, deque()).append(tell)
        return True

    async def wait_empty(self) -> None:
        """Wait until each tell was sent or given up. Under the frozen clock of a test, that would never happen."""
        if self._waiting and not self._runtime.loop.is_frozen():
            self._emptied = anyio.Event()
            await self._emptied.wait()

    def close(self) -> None:
        """Give up the tells that still wait, and let no further one wait, because the system ends."""
        self._is_closed = True
        waiting, self._waiting = self._waiting, {}
        self._report([tell for tells in waiting.values() for tell in tells])

    def _poll(self) -> None:
        lost = [tell for name, tells in list(self._waiting.items()) for tell in self._send_waiting(name, tells)]
        self._waiting = {name: tells for name, tells in self._waiting.items() if tells}
        if self._waiting:
            self._runtime.call_later(POLL_INTERVAL, self._poll)
        elif self._emptied is not None:
            self._emptied.set()
        self._report(lost)

    def _send_waiting(self, name: str, tells: deque[WaitingTell]) -> list[WaitingTell]:
        """Send the tells of one service while an instance has room. Returns those that are lost."""
        lost: list[WaitingTell] = []
        while tells and (instance := self._choice.choose_substitute(name)) is not None and has_room(instance):
            tell = tells.popleft()
            if not _send(tell.envelope, instance):
                lost.append(tell)

        while tells and tells[0].deadline <= self._runtime.clock():
            lost.append(tells.popleft())
        return lost

    def _report(self, lost: list[WaitingTell]) -> None:
        for name, count in Counter(tell.envelope.service for tell in lost).items():
            text = "an instance of %r has stopped with %d unhandled messages, which no other one took in ActorSettings.grace"
            self._runtime.log.warning(text, name, count)
        for tell in lost:
            self._runtime.dead_letter(tell.envelope.message, tell.stopped, NO_ROOM, quiet="has_own_warning")


def _send(envelope: ServiceMessage, instance: Instance) -> bool:
    try:
        instance.for_service(envelope.service).deliver(envelope.message, None)
    except MailboxFullError, UsageError:  # a message from this process may be one that cannot be encoded
        return False
    return True
