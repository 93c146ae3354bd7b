"""Refs inside encoded messages, as MessagePack extensions.

There are six kinds of refs. An address identifies an actor on any node. A reply ref is the number of an ask, and only valid
on the connection of the ask. Between nodes, there is one kind for asks of the sender and one for asks of the receiver.
Between a client and a node, it is always an ask of the client. An entity is identified by type and id, so its ref stays
valid when the entity moves. A broadcast ref is a name. A singleton is also an address, but each node that knows the
singleton replaces it by its own ref.
"""

import re
from collections.abc import Callable
from typing import Any, Final

import msgspec

from casty_trio._base.refs.address import ActorAddress, check_name
from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.protocol_messages import StrictDecoder, encode_message, strict_decoder
from casty_trio.errors import DecodeError, SettingsError

ADDRESS: Final = 1
REPLY: Final = 2
ENTITY: Final = 3
RECEIVER_REPLY: Final = 4
BROADCAST: Final = 5
SINGLETON: Final = 6

SLOT_PATH: Final = re.compile(r"/\$clients/([0-9]{1,19})/([0-9]{1,19})")
"""Paths of the reply refs of clients: uid and number, with at most 19 digits."""

ASK_PATH: Final = re.compile(r"/\$asks/([0-9]{1,19})")
"""Paths of the reply refs of nodes, with a random number."""


class _Address(msgspec.Struct, array_like=True, frozen=True):
    system: str
    path: str
    host: str | None
    port: int | None
    uid: int
    incarnation: int


_decode_address: Final[StrictDecoder[_Address]] = strict_decoder(_Address, "a ref's address", DecodeError)
_decode_entity: Final[StrictDecoder[tuple[str, str]]] = strict_decoder(tuple[str, str], "an entity's ref", DecodeError)


def is_reply(path: str) -> bool:
    """Whether a path is that of the temporary ref that receives the reply to an ask, on any node."""
    return SLOT_PATH.fullmatch(path) is not None or ASK_PATH.fullmatch(path) is not None


def pack_address(address: ActorAddress) -> tuple[int, bytes]:
    """Encode the ref of an actor as the code and payload of a MessagePack extension."""
    return ADDRESS, encode_message(
        (address.system, address.path, address.host, address.port, address.uid, address.incarnation)
    )


def pack_singleton(address: ActorAddress) -> tuple[int, bytes]:
    """Encode the ref of a singleton as the code and payload of a MessagePack extension.

    The payload is its address on this node, which `unpack_address` decodes.
    """
    return SINGLETON, pack_address(address)[1]


def unpack_address(payload: memoryview) -> ActorAddress:
    """Decode the ref of an actor or singleton.

    Raises:
        DecodeError: the payload is malformed.
    """
    read = _decode_address(payload)
    return ActorAddress(read.system, read.path, read.host, read.port, read.uid, read.incarnation)


def pack_reply(number: int) -> tuple[int, bytes]:
    """Encode the reply ref of the ask ``number`` as the code and payload of a MessagePack extension.

    Between nodes, the ask waits on the node that sends this ref. On a connection with a client, it always waits on the
    client.
    """
    return REPLY, number.to_bytes(8, "big")


def pack_receiver_reply(number: int) -> tuple[int, bytes]:
    """Encode a reply ref that is sent back to the node on which its ask ``number`` waits.

    Returns the code and payload of a MessagePack extension, which `unpack_reply` decodes.
    """
    return RECEIVER_REPLY, number.to_bytes(8, "big")


def unpack_reply(payload: memoryview) -> int:
    """Decode the number of an ask.

    Raises:
        DecodeError: the payload is malformed.
    """
    if len(payload) != 8:
        raise DecodeError(f"a reply ref has 8 bytes, not {len(payload)}")
    return int.from_bytes(payload, "big")


def pack_entity(shard_type: str, entity_id: str) -> tuple[int, bytes]:
    """Encode the ref of an entity as the code and payload of a MessagePack extension."""
    return ENTITY, encode_message((shard_type, entity_id))


def unpack_entity(payload: memoryview) -> tuple[str, str]:
    """Decode type and id of an entity.

    Raises:
        DecodeError: the payload is malformed.
    """
    shard_type, entity_id = _decode_entity(payload)
    if not entity_id:
        raise DecodeError("an entity's ref is malformed: its id is empty")
    return shard_type, entity_id


def pack_broadcast(name: str) -> tuple[int, bytes]:
    """Encode a broadcast ref, by its name, as the code and payload of a MessagePack extension."""
    return BROADCAST, name.encode()


def unpack_broadcast(payload: memoryview) -> str:
    """Decode the name of a broadcast ref.

    Raises:
        DecodeError: the payload is malformed.
    """
    try:
        return check_name(str(payload, "utf-8"), "broadcast")
    except (UnicodeDecodeError, SettingsError) as error:
        raise DecodeError(f"a broadcast ref is malformed: {error}") from error


type RefWriter = Callable[[ActorRef[Any]], tuple[int, bytes]]
"""Encodes a ref for one connection, as extension code and payload."""
type RefReader = Callable[[int, memoryview], ActorRef[Any]]
"""Decodes a ref from one connection, by extension code and payload. It raises `DecodeError` for a malformed ref."""

TIMESTAMP: Final = -1
ZONED_TIME: Final = 16
"""Extension code of a time with a zone; see `zoned_times`. Like a timestamp, it is not a ref."""

CLASS_NOTES: Final = 17
"""Marks a stored value that has `ClassNotes`."""
