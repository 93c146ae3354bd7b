"""Watches and subscriptions of entities. They belong to one actor of an entity, so they must find it without starting it."""

from collections.abc import Callable, Container
from typing import Any

from msgspec.structs import replace

from casty_trio._actors.hosting.expected_instance import ExpectedInstance
from casty_trio._actors.hosting.hosted_actor import HostedActor
from casty_trio._actors.local_refs import LocalRef
from casty_trio._actors.refs import ADAPTER, WatchableRef, bound_to
from casty_trio._base.refs.address import quote_name
from casty_trio._base.refs.ref import ActorRef
from casty_trio._cluster.sharding.routing import ShardRouter


class EntityWatches:
    """Finds the current actors of one type's entities, on any node.

    Parameters:
        router: has the owners of the shards.
        path: the path of the type.
        running: returns the actor of an entity on this node, if there is one.
        unstored: the ids of the entities that start as soon as their ids are stored.

    Attributes:
        expected: placeholders for watched entities whose messages are held, by entity id.
    """

    def __init__(
        self, router: ShardRouter, path: str, running: Callable[[str], HostedActor | None], unstored: Container[str]
    ) -> None:
        self._router = router
        self._node = router.node
        self._path = path
        self._running = running
        self._unstored = unstored
        self.expected: dict[str, ExpectedInstance] = {}

    def instance_of(self, entity_id: str) -> WatchableRef[Any]:
        """The running actor of an entity, on this or another node. It never starts one.

        A watch of the result ends immediately if no actor is running. If messages for the entity are held, the watch waits
        for the actor that they start.
        """
        expected = self.expected.get(entity_id)
        if expected is None:
            instance = self._running_instance(entity_id)
            if instance is not None:
                return instance
            expected = self.expected[entity_id] = ExpectedInstance(self._node.runtime, self._path_of(entity_id))
        return expected

    def subscriber_of(self, entity_id: str) -> ActorRef[Any]:
        """A ref for subscribing an entity. It reaches only the entity's current actor, and never starts a new one."""
        instance = self.instance_of(entity_id)
        if isinstance(instance, LocalRef | ExpectedInstance):
            return bound_to(instance)
        address = instance.address
        return self._node.remote.peers.ref(replace(address, path=f"{address.path}{ADAPTER}"), dial=True)

    def take_over(self, previous: EntityWatches) -> None:
        """Adopt the watches of entities that have not started yet, after the type was spawned again on this node.

        ``previous`` is the `EntityWatches` of the type's old region.
        """
        self.expected, previous.expected = previous.expected, {}
        self.bind()

    def bind(self) -> None:
        """Attach the watches that were made before their entity could start to the entity's actor.

        A watch keeps waiting while the entity's messages are still buffered on this node.
        """
        for entity_id, expected in list(self.expected.items()):
            instance = self._running_instance(entity_id)
            if instance is not None:
                del self.expected[entity_id]
                expected.found([instance])

    def _running_instance(self, entity_id: str) -> WatchableRef[Any] | None:
        """A ref for watching the current actor of an entity, on this or another node.

        None if the entity cannot start yet, because its shard has no known owner or its id is still being stored.
        """
        entity = self._running(entity_id)
        if entity is not None:
            ref: WatchableRef[Any] = entity.cell.ref
            return ref
        if entity_id in self._unstored:
            return None
        owner = self._router.owner_of(self._router.shard_of(entity_id))
        member = self._node.members.get(owner)
        if self._router.rejection is None and member is None:
            return None
        if member is None or owner == self._node.runtime.uid:
            return ExpectedInstance(self._node.runtime, self._path_of(entity_id), [])
        return self._node.cluster.connections.ref_at(owner, self._path_of(entity_id))

    def _path_of(self, entity_id: str) -> str:
        return f"{self._path}/{quote_name(entity_id)}"
