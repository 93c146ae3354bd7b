"""The access of one system to stored events: readers, projections, histories and the retention."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from casty_trio._actors.behaviors.projection import Projection, ProjectionStatus
from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.interfaces.context import Behavior
from casty_trio._base.logs import ThrottledLogger
from casty_trio._durable.engine.events.histories import Histories
from casty_trio._durable.engine.events.projections import (
    list_projections,
    problem_of_reset,
    projection_actor,
    reset_projection,
)
from casty_trio._durable.engine.events.reader import EventReader, check_tag
from casty_trio._durable.engine.events.retention import EventRetention
from casty_trio._durable.engine.store_calls import (
    StoreCalls,
)
from casty_trio.errors import (
    UnknownActorError,
    UsageError,
)

if TYPE_CHECKING:
    from casty_trio._actors.runtime import ActorRuntime
    from casty_trio._wire.serialization.stored.state_codec import StateCodec


class EventService:
    """Creates the event readers and the projections of one system.

    Attributes:
        histories: reads the events of single actors.
        retention: deletes old events.
    """

    def __init__(
        self, runtime: ActorRuntime, nursery: ServiceNursery, calls: StoreCalls, codec: StateCodec, log: ThrottledLogger
    ) -> None:
        self.histories: Histories = Histories(calls, runtime.all_settings.link.max_message)
        self.retention: EventRetention = EventRetention(runtime, nursery, calls, log)
        self._runtime = runtime
        self._calls = calls
        self._store = calls.store
        self._codec = codec
        self._log = log

    def read_events(self, types: tuple[type, ...], tag: str | None, after: int, follow: bool) -> EventReader[Any]:
        """Return a reader of the events of all actors. `ActorSystem.persisted_events` describes the parameters."""
        check_tag(tag)
        return EventReader[Any](self._calls, self._codec, types, tag, after, follow, self._log)

    def retain_events(self, shard_type: str, seconds: float) -> None:
        """Apply the ``event_retention`` of a sharded type."""
        self.retention.keep(shard_type, "", seconds)

    def projection_actor(self, name: str | None, projection: Projection) -> Behavior[Any]:
        """Return the behaviour that runs a projection."""
        if name is None:
            raise UsageError("a projection needs a name, under which its position is stored")
        read_after = partial(self.read_events, projection.event_types, projection.tag, follow=True)
        read_after(0)  # checks the classes and the tag now: the actor may start much later
        runtime = self._runtime
        return projection_actor(
            name, projection, self._calls, runtime.stop_schedule, read_after, lambda: runtime.uid if runtime.clustered else 0
        )

    async def projections(self) -> tuple[ProjectionStatus, ...]:
        """Return the position and the lag of each projection in the store."""
        return await self._calls.retry(lambda: list_projections(self._store, self._runtime.env.wall_time()))

    async def reset_projection(self, name: str, force: bool) -> None:
        """Let a projection start again with the first event.

        Without ``force``, this raises a `UsageError` if old events were deleted. An unknown name raises an
        `UnknownActorError`.
        """
        if not force and (problem := await self._calls.retry(partial(problem_of_reset, self._store))):
            raise UsageError(f"{problem}: pass force=True if {name!r} does not need them")
        if not await self._calls.retry(partial(reset_projection, self._store, name, self._calls.new_number())):
            raise UnknownActorError(f"no projection with the name {name!r} has run on this store")
