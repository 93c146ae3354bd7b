"""The stored data of a queue, and the messages between it and its workflows. All of them are stored messages.

```text
  workflow                   queue
     | --- enqueue --------->  |   WAITING     (DELAYED before, if it has a delay)
     | <-- admit ------------  |   RUNNING
     | --- give_way -------->  |   PAUSED      (keeps the place of its key)
     | --- come_back ------->  |   RETURNING   (goes first)
     | <-- admit ------------  |   RUNNING
     | --- leave ----------->  |
```

A workflow replies with ``leave`` to the ``admit`` of a ticket that is not its own. So no ticket outlives its workflow.

The sender of a stored start also stores its `enqueue`, so the starts of one commit keep their order. The workflow sends its
own `enqueue` as well, and the queue ignores the second one.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

import msgspec

from casty_trio._base.env import Env
from casty_trio._durable.entities.messages import Call
from casty_trio._wire.serialization.protocol_messages import MALFORMED
from casty_trio._wire.serialization.stored.state_codec import encode
from casty_trio._wire.serialization.types.type_names import message
from casty_trio._workflows.queues.queue_options import Queue, QueueInfo

QUEUE_TYPE: Final = "casty_trio.Queue"
"""The entity type of all queues. The id of an entity is the name of its queue."""

MAX_PRIORITY: Final = 2**31 - 1

LAST_TIME: Final = 2.0**36
"""The latest time for which a timer is stored: about the year 4000."""


class Ticket(msgspec.Struct, frozen=True, omit_defaults=True):
    """The request of one workflow for a place in a queue.

    Attributes:
        queue: the name of the queue.
        id: a unique string that sorts by the time from which the workflow waits.
        key: the ``key=`` of the start; empty for none.
        round: how often the workflow has come back after a pause. It ignores an ``admit`` of an earlier round.
        delay: the seconds after its arrival for which the queue holds it back.
        not_before: the same, as a point in time.
    """

    queue: str
    id: str
    type_name: str
    workflow_id: str
    key: str = ""
    priority: int = 0
    round: int = 0
    delay: float = 0.0
    not_before: float = 0.0

    @property
    def since(self) -> float:
        """The time from which the workflow waits for a place: that of its start, or the end of its delay."""
        return int(self.id[:12], 16) / 1000


def end_of_delay(now: float, delay: float, not_before: float) -> float:
    """Return the earliest time at which a workflow may run: ``delay`` seconds from now, or ``not_before`` if later."""
    return min(max(now + delay, not_before), LAST_TIME)


def new_ticket_id(env: Env, since: float) -> str:
    """Return a unique id for a workflow's request for a place.

    It starts with ``since``, the time from which the workflow waits. So the oldest request sorts first.
    """
    return f"{max(0, int(since * 1000)):012x}{env.token(8).hex()}"


class Limits(msgspec.Struct, frozen=True, omit_defaults=True):
    """The limits of a `Queue`."""

    limit: int | None = None
    limit_per_key: int | None = None

    @classmethod
    def of(cls, queue: Queue) -> Limits:
        return cls(queue.limit, queue.limit_per_key)

    def __str__(self) -> str:
        return f"limit={self.limit}, limit_per_key={self.limit_per_key}"


@message("casty_trio.QueueState")
class QueueState(msgspec.Struct, omit_defaults=True):
    """The limits and counters of a queue. `QueueInfo` describes most fields.

    Its size is constant, because each ticket (a workflow's request for a place) is stored in a separate row.

    Attributes:
        declared: the limits in the class; None until a node has sent them. Until then, nobody is admitted.
        previous: the value of ``declared`` before its last change.
        overrides: the fields of `Limits` that an operator has set.
        delayed: the tickets whose delay is not over.
        next_due: the earliest end of these delays, for which the timer ``delays`` is set.
        last_start: the latest start of a ticket that has arrived while others were delayed.
        sequence: the counter that orders the tickets, and the keys in the round robin.
        turn: counts the transactions. The cache of the items has to match it.
        has_review: whether the timer is set that looks for leaked places.
    """

    declared: Limits | None = None
    previous: Limits | None = None
    overrides: dict[str, int | None] = {}
    is_paused: bool = False
    queued: int = 0
    running: int = 0
    paused: int = 0
    delayed: int = 0
    next_due: float | None = None
    last_start: float = 0.0
    oldest: float | None = None
    last_admitted: float | None = None
    admitted: int = 0
    sequence: int = 0
    turn: int = 0
    has_review: bool = False

    @property
    def limits(self) -> Limits:
        """The limits in effect: the declared ones, with an operator's overrides applied."""
        declared = self.declared or Limits()
        return msgspec.structs.replace(declared, **self.overrides) if self.overrides else declared

    @property
    def has_too_many_paused(self) -> bool:
        """Whether the number of paused workflows has reached the queue's ``limit``.

        While this is True, the queue admits only resumed workflows. So an outage cannot start and pause the whole backlog.
        """
        limit = self.limits.limit
        return limit is not None and self.paused >= limit

    def info(self, name: str) -> QueueInfo:
        limits = self.limits
        counts = (self.queued, self.running, self.paused)
        times = [None if each is None else datetime.fromtimestamp(each, UTC) for each in (self.oldest, self.last_admitted)]
        flags = bool(self.overrides), self.is_paused
        return QueueInfo(name, limits.limit, limits.limit_per_key, *flags, *counts, times[0], times[1], self.admitted)


def ticket_message(method: str, ticket: Ticket, declared: Limits | None = None) -> Call:
    """Build a message between a workflow and its queue, such as ``enqueue`` or ``admit``.

    ``ticket`` is the workflow's request for a place, which the message is about.

    Parameters:
        declared: the limits in the class of the workflow. The queue takes them over, so a deploy needs no further message.
    """
    arguments = {"ticket": encode(ticket)} | ({} if declared is None else {"declared": encode(declared)})
    return Call(method, arguments, id=ticket.id)


def ticket_of(message: object) -> Ticket | None:
    """Extract the workflow's request for a place from a message to a queue; None if the message contains none."""
    if isinstance(message, Call) and "ticket" in message.arguments:
        with suppress(*MALFORMED):  # the message fails when it is handled
            return msgspec.msgpack.decode(message.arguments["ticket"], type=Ticket)
    return None


def leave_message(ticket: Ticket) -> Call:
    """The message that gives the place of a deleted workflow back. It goes to `QUEUE_TYPE` with the id ``ticket.queue``."""
    return ticket_message("leave", ticket)
