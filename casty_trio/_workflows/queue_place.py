"""The side of a workflow in its queue: it asks for a place, gives it up while it is paused, and gives it back at its end.

Each message is stored with the commit that causes it, so no crash leaks a place (J3).
`casty_trio._workflows.queues.records` has the messages.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from casty_trio._actors.tracing.switch import untraced
from casty_trio._base.env import Env
from casty_trio._base.refs.ref import ActorRef
from casty_trio._base.validation import check_count
from casty_trio._durable.engine.store_calls import StoreCalls
from casty_trio._durable.entities.context import seconds_until
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio._workflows.queues.queue_options import Queue, check_stored_text
from casty_trio._workflows.queues.records import (
    MAX_PRIORITY,
    QUEUE_TYPE,
    Limits,
    Ticket,
    end_of_delay,
    new_ticket_id,
    ticket_message,
)
from casty_trio._workflows.records import Place, PlaceStatus, StartOptions, WorkflowState
from casty_trio._workflows.workflow_options import WorkflowOptions
from casty_trio.errors import CastyError, InvalidCallError


def start_options(
    options: WorkflowOptions, key: str | None, priority: int, delay: float | timedelta | datetime | None
) -> StartOptions:
    """Validate ``key=``, ``priority=`` and ``delay=`` of a start against the class's options, and return them as a record.

    Raises:
        InvalidCallError: they do not fit the queue of the class.
        SettingsError: a value is not allowed.
    """
    check_count("priority", priority, -MAX_PRIORITY, MAX_PRIORITY)
    if key is not None:
        check_stored_text("key", key)
    if options.queue is None and (key is not None or priority):
        raise InvalidCallError(f"key= and priority= need a queue: add queue=Queue(...) to the keywords of {options.name}")
    if options.queue is not None and options.queue.limit_per_key is not None and key is None:
        raise InvalidCallError(f"the queue of {options.name} has limit_per_key=, so each start needs key=, such as a tenant")
    seconds = 0.0 if delay is None else float(seconds_until("delay", delay, 0.0))
    if isinstance(delay, datetime):
        return StartOptions(key or "", priority, not_before=delay.timestamp())
    return StartOptions(key or "", priority, seconds)


def new_ticket(env: Env, queue: Queue, type_name: str, workflow_id: str, start: StartOptions) -> Ticket:
    name = queue.name or type_name
    delay = start.delay
    not_before = start.not_before
    ticket_id = new_ticket_id(env, end_of_delay(env.wall_time(), delay, not_before))
    return Ticket(name, ticket_id, type_name, workflow_id, start.key, start.priority, delay=delay, not_before=not_before)


async def uses_ticket(calls: StoreCalls, codec: StateCodec, ticket: Ticket) -> bool | None:
    """Read from the store whether a workflow knows that its queue has admitted it. ``ticket`` is its request for a place.

    - True: the workflow's state shows the admission, or cannot be decoded.
    - None: the state does not show it, but the workflow has unhandled messages, which may include the admission.
    - False: the state does not show it, and no message waits. The place may have leaked.
    """
    key = ticket.type_name, ticket.workflow_id
    stored = await calls.retry(partial(calls.store.read, *key))
    try:
        state = None if stored is None or stored.state is None else codec.decode(stored.state)
    except CastyError:  # a newer release has written it
        return True
    place = state.place if isinstance(state, WorkflowState) else None
    if place is not None and place.ticket.id == ticket.id and place.status is not PlaceStatus.REQUESTED:
        return True
    messages = await calls.retry(partial(calls.store.messages, [key], 1))
    return None if any(not each.is_future for each in messages) else False


class QueuePlaces(NamedTuple):
    """Requests and releases places in the queue for the workflows of one class, and records that in their states.

    Attributes:
        entity_ref: returns the ref for the name of a type and an id.
    """

    options: WorkflowOptions
    entity_ref: Callable[[str, str], ActorRef[Any]]

    def enqueue(self, env: Env, workflow_id: str, start: StartOptions) -> Place | None:
        """Ask the queue for a place, and return the value for `WorkflowState.place`; None if the class has no queue."""
        queue = self.options.queue
        ticket = start.ticket
        if ticket is not None and (queue is None or queue.name != ticket.queue):  # the sender has another release
            self.send("leave", ticket)
            ticket = None
        if queue is None:
            return None
        ticket = ticket or new_ticket(env, queue, self.options.name, workflow_id, start)
        # The sender of the start may have sent the same request. But that request is dropped if it is admitted before the
        # workflow exists. The queue ignores a duplicate.
        self.send("enqueue", ticket)
        return Place(ticket)

    def drop_ticket(self, start: StartOptions) -> None:
        """Withdraw the request for a place that the sender of a start has put into the queue, if there is one.

        Call it when the start is ignored or refused.
        """
        if start.ticket is not None:
            self.send("leave", start.ticket)

    def update(self, state: WorkflowState, *, is_idle: bool) -> None:
        """Tell the queue if the workflow has ended, has paused, or needs its place again after a pause.

        ``is_idle`` means that no step runs or is about to.
        """
        if (place := state.place) is None:
            return
        if state.has_ended:
            self.send("leave", place.ticket)
            state.place = None
            return
        # Other steps may run beside a paused one, and they need the place.
        if place.status is PlaceStatus.HELD and state.reason and is_idle:
            place.status = PlaceStatus.GIVEN_UP
            self.send("give_way", place.ticket)
        elif place.resumes or not state.reason:
            self.come_back(place)
        if place.status is PlaceStatus.REQUESTED:
            state.status = "queued"

    def come_back(self, place: Place) -> None:
        """Ask the queue for a place again, if the workflow has given its place up during a pause."""
        if place.status is PlaceStatus.GIVEN_UP:
            place.status, place.ticket = PlaceStatus.REQUESTED, replace(place.ticket, round=place.ticket.round + 1)
            self.send("come_back", place.ticket)

    def send(self, method: str, ticket: Ticket) -> None:
        queue = self.options.queue
        is_own = queue is not None and (queue.name, self.options.name) == (ticket.queue, ticket.type_name)
        with untraced():
            # The limits travel with each message, because the node of the queue may not have the class.
            declared = Limits.of(queue) if queue is not None and is_own else None
            self.entity_ref(QUEUE_TYPE, ticket.queue).tell(ticket_message(method, ticket, declared))

    def refusal(self, held_queues: tuple[str, ...]) -> str:
        """The error message if waiting for a workflow of this class could deadlock its queue; otherwise empty.

        ``held_queues`` are the queues in which the waiting workflow or one of its ancestors has a place.
        """
        if self.options.queue is None or self.options.queue.name not in held_queues:
            return ""
        return (
            f"it would wait for a workflow in the queue {self.options.queue.name!r}, in which it or its parent has a place. "
            f"Such workflows can block all places: give {self.options.name} or the waiting class another queue, or none"
        )
