"""The methods with which nodes, clients and their actors reach entities."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TypeVar

from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.proxy import new_proxy

E = TypeVar("E")


class EntityAccess(ABC):
    """The methods of `ClusteredActorSystem` and `ClusterClient` for entities with methods."""

    __slots__ = ()

    @property
    @abstractmethod
    def _entities(self) -> EntityGateway: ...

    def entity(self, cls: type[E], id: str, /, *, timeout: float | None = None, idempotency_key: str | None = None) -> E:  # noqa: A002 - the usual name
        """Return a proxy for an entity on any node. This sends nothing, and the entity need not exist.

        Awaiting a method of the proxy raises the `ApplicationError` of the method, `InvalidCallError` for wrong arguments,
        `ActorFailedError` for a bug in the method, or another `AskError` if there is no answer.

        Parameters:
            cls: the class that a node serves.
            id: the id of the entity: a text of 1 to 1 000 bytes.
            timeout: seconds for which a call waits. By default, five more than the time limit of the type's methods.
            idempotency_key: for a day, a second call of a method of this entity with the same key gets the first result,
                and changes nothing. With other arguments, it raises `KeyReusedError`.

        Raises:
            UsageError: the class cannot be served, or the id cannot be stored.
            SettingsError: an argument has the wrong type.

        Examples:
            >>> await system.entity(Account, "ann").deposit(100)
            100
        """
        proxy: E = new_proxy(self._entities, cls, id, timeout, idempotency_key)
        return proxy
