"""Encodes and decodes the refs that belong to the whole cluster: those of entities, singletons and broadcasts."""

from typing import Any

from casty_trio._base.refs.ref import ActorRef
from casty_trio._cluster.broadcast import AllMembersRef
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._cluster.sharding.service import ShardingService
from casty_trio._cluster.singletons.service import SingletonService
from casty_trio._wire.serialization import refs
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio.errors import (
    DecodeError,
)


class ClusterRefs:
    """Encodes and decodes the refs of entities, singletons and broadcasts, each through its service."""

    def __init__(self, cluster: ClusterService, sharding: ShardingService, singletons: SingletonService) -> None:
        self._node = cluster.node
        self._cluster = cluster
        self._sharding = sharding
        self._singletons = singletons

    def state_codec(self) -> StateCodec:
        """Create the codec for stored states, events and shared values."""
        return StateCodec(self._node.codec, self.write_ref, self._read_stored_ref, warn=self._node.runtime.log.warning)

    def message_codec(self) -> StateCodec:
        """Create the codec for stored messages, which may contain refs to any actor."""
        return StateCodec(self._node.codec, self._node.peers.write_ref, self._read_message_ref, foreign=True)

    def write_ref(self, ref: ActorRef[Any]) -> tuple[int, bytes] | None:
        if isinstance(ref, AllMembersRef):
            return refs.pack_broadcast(ref.name)
        return self._sharding.write_ref(ref) or self._singletons.write_ref(ref)

    def read_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        match code:
            case refs.ENTITY:
                shard_type, entity_id = refs.unpack_entity(payload)
                ref = self._sharding.resolve_entity(shard_type, entity_id, is_received=True)
                if ref is None:  # `resolve_stored` would create a region for each of a client's unknown types
                    raise DecodeError(f"{shard_type}/{entity_id}: no such sharded type here")
                return ref
            case refs.BROADCAST:
                return AllMembersRef(self._cluster, refs.unpack_broadcast(payload))
            case refs.SINGLETON:
                address = refs.unpack_address(payload)
                # The node that has encoded the ref may end, so a singleton of this node comes first.
                return self._singletons.resolve_singleton(address.path) or self._node.refs.resolve_address(
                    address, dial=True
                )
            case _:
                raise DecodeError(f"extension type {code} is not a ref")

    def _read_stored_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        """Decode a ref in a stored state or event.

        ``code`` is the MessagePack extension type, which names the kind of ref.
        """
        if code == refs.ENTITY:
            return self._sharding.resolve_stored(*refs.unpack_entity(payload))
        return self.read_ref(code, payload)

    def _read_message_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        """Decode a ref in a stored message. Its actor or ask may have ended since.

        ``code`` is the MessagePack extension type, which names the kind of ref.
        """
        if code == refs.ADDRESS:
            address = refs.unpack_address(payload)
            # The message may be older than the cluster, and then the address of its sender may belong to a stranger.
            return self._node.refs.resolve_address(address, dial=not address.uid or address.uid in self._cluster.by_uid)
        return self._read_stored_ref(code, payload)
