"""The parts of a node or client through which proxies reach entities."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from casty_trio.entities.application_errors import ErrorCodec
from casty_trio.entities.entity import Entity, options_of
from casty_trio.entities.entity_type import EntityType
from casty_trio.entities.messages import Call
from casty_trio.model.ref import ActorRef
from casty_trio.serialization.state_codec import StateCodec

Ask = Callable[[ActorRef[Any], Callable[[Any], Any], float, bool], Awaitable[Any]]
"""`ActorRuntime.ask`: takes the ref, the function for the message, the timeout and ``watch``."""


class EntityGateway:
    """The entity types that one node or client knows, and its way to their entities.

    Attributes:
        codec: encodes arguments, results, states and events.
        ask: asks an entity.
        entity_ref: returns the ref for the name of a type and an id.
        errors: encodes application errors.
    """

    def __init__(self, codec: StateCodec, ask: Ask, entity_ref: Callable[[str, str], ActorRef[Any]]) -> None:
        codec.declare(Call)
        self.codec: StateCodec = codec
        self.ask: Ask = ask
        self.entity_ref: Callable[[str, str], ActorRef[Any]] = entity_ref
        self.errors: ErrorCodec = ErrorCodec(codec)
        self._types: dict[type, EntityType] = {}

    def type_of(self, cls: type[Entity[Any]]) -> EntityType:
        """Check a class when it is first used, and return its methods.

        Raises:
            UsageError: it is no entity class, or one that cannot be served.
        """
        found = self._types.get(cls) if isinstance(cls, type) else None
        if found is None:
            options_of(cls)
            found = self._types[cls] = EntityType(cls, self.codec)
        return found
