"""The entity types that one node serves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from casty_trio.actors.runtime import ActorRuntime
from casty_trio.entities.entity import Entity
from casty_trio.entities.entity_type import EntityType
from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.host import sharded_behavior
from casty_trio.errors import NameInUseError, UsageError
from casty_trio.model.context import Behavior
from casty_trio.model.message_types import signature_of
from casty_trio.model.ref import ActorRef
from casty_trio.serialization.state_codec import StateCodec


class EntityService:
    """Turns entity classes into sharded types.

    Parameters:
        runtime: the actors of the node.
        codec: encodes states and events.
        spawn: spawns a sharded type under a name.
        entity_ref: returns the ref for the name of a type and an id.

    Attributes:
        gateway: the way from this node to entities on any node.
        served: the types that this node serves, by name.
    """

    def __init__(
        self,
        runtime: ActorRuntime,
        codec: StateCodec,
        spawn: Callable[[Behavior[Any], str], object],
        entity_ref: Callable[[str, str], ActorRef[Any]],
    ) -> None:
        self.gateway: EntityGateway = EntityGateway(codec, runtime.ask, entity_ref)
        self.served: dict[str, EntityType] = {}
        self._runtime = runtime
        self._spawn = spawn

    def serve(self, cls: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """See `ClusteredActorSystem.serve`."""
        entity_type = self.gateway.type_of(cls)
        name, class_name = entity_type.name, entity_type.cls.__name__
        if self._runtime.persistence is None:
            raise UsageError(f"{class_name} stores its state: give the system a store, such as store='state.db'")
        if name in self.served:
            raise NameInUseError(f"this node already serves {name!r}: serve a class once, or give it another name=")
        try:
            signature_of(cls).bind(*args, **kwargs)
        except TypeError as error:
            raise UsageError(f"serve({class_name}, ...) passes its further arguments to the constructor: {error}") from None

        def construct(instance: Entity[Any]) -> None:
            cls.__init__(instance, *args, **kwargs)

        self._spawn(sharded_behavior(entity_type, construct, self.gateway, self._runtime), name)
        self.served[name] = entity_type
