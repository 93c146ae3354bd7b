"""The methods with which nodes, clients and their actors reach entities."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

from casty_trio._base.interfaces.context import EntityShape
from casty_trio._base.interfaces.pubsub import Topic
from casty_trio._durable.entities.entity import Entity
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.history import EntityEvents
from casty_trio._durable.entities.proxy import new_proxy, target_of
from casty_trio.errors import SettingsError


class EntityAccess(ABC):
    """The methods of `ClusteredActorSystem` and `ClusterClient` for entities with methods."""

    __slots__ = ()

    @property
    @abstractmethod
    def _entities(self) -> EntityGateway: ...

    def entity[E: EntityShape](
        self,
        cls: type[E],
        id: str,  # noqa: A002 - the usual name
        /,
        *,
        call_timeout: float | timedelta | None = None,
        idempotency_key: str | None = None,
    ) -> E:
        """Return a proxy for an entity on any node. This sends nothing, and the entity need not exist.

        Awaiting a method of the proxy raises the `ApplicationError` of the method, `InvalidCallError` for wrong arguments,
        `ActorFailedError` for a bug in the method, or another `AskError` if there is no reply.

        Parameters:
            cls: the class that a node serves.
            id: the id of the entity: a string of 1 to 1 000 bytes.
            call_timeout: seconds for which a call waits. By default, five more than the time limit of the type's methods.
            idempotency_key: for a day, a second call of a method of this entity with the same key gets the first result,
                and changes nothing. With other arguments, it raises `KeyReusedError`.

        Raises:
            UsageError: the class cannot be served, or the id cannot be stored.
            SettingsError: an argument has the wrong type.

        Examples:
            >>> await system.entity(Account, "ann").deposit(100)
            100
        """
        proxy: E = new_proxy(self._entities, cls, id, call_timeout, idempotency_key)
        return proxy

    def history[T](self, entity: EntityShape, /, *event_types: type[T], after: int = 0) -> AsyncIterator[tuple[int, T]]:
        """Iterate over the stored events of an entity, with their numbers. This does not start the entity, or wait for it.

        It yields the events of the classes ``event_types`` with a number above ``after``. Events that are stored after the
        iteration has started are left out. The errors are those of `follow`.

        Examples:
            >>> lines = [line async for _, line in system.history(ann, Line)]
        """
        return EntityEvents(target_of(entity), event_types, after, follows=False)

    def follow[T](self, entity: Entity[Any], /, *event_types: type[T], after: int = 0) -> AsyncIterator[tuple[int, T]]:
        """Iterate over the stored events of an entity and then over its new ones, with their numbers.

        Each event comes once and in order. The numbers rise, and may skip. The iteration waits while nodes or the store are
        away, and ends when this system stops. You can leave it at any time. A cancelled wait for the next event loses no
        event.

        Parameters:
            entity: a proxy; see `entity`.
            event_types: the classes of the events, or their base class. Other events are left out.
            after: the number of the last event that you have. With 0, it starts with the oldest event that exists.

        Raises:
            EventsDeletedError: during the iteration, if events were deleted before they were read.
            StateVersionError: during the iteration, if a newer version of the program has stored the event.
            DecodeError: during the iteration, if the event does not match its class.
            UnknownActorError: at the start of the iteration, if no node serves the type.
            SettingsError: an argument has the wrong type.

        Examples:
            >>> async for number, line in system.follow(ann, Line, after=17):
            ...     print(number, line.amount)
        """
        if isinstance(entity, Topic):
            raise SettingsError("follow needs an entity: for a topic, use client.follow_topic or system.pubsub.follow")
        return EntityEvents(target_of(entity), event_types, after, follows=True)
