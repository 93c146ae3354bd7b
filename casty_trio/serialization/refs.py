"""Refs inside encoded messages, as MessagePack extensions, and messages that are forwarded without decoding them.

There are six kinds of refs. An address identifies an actor on any node. A reply ref is the number of an ask, and only valid
on the connection of the ask. Between nodes, there is one kind for asks of the sender and one for asks of the receiver.
Between a client and a node, it is always an ask of the client. An entity is identified by type and id, so its ref stays
valid when the entity moves. A broadcast ref is a name. A singleton is also an address, but each node that knows the
singleton replaces it by its own ref.

`EncodedMessage` lets a node forward a message that it cannot decode, because it may run another version of the program. Only
the refs in the message are read and written again; all other bytes stay as they are.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.msgpack import Ext

from casty_trio.errors import DecodeError, SettingsError
from casty_trio.model.address import ActorAddress, check_name
from casty_trio.model.ref import ActorRef
from casty_trio.serialization.protocol_messages import StrictDecoder, encode_message, strict_decoder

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
    """Whether a path belongs to a reply ref of any node. Their numbers cannot be guessed."""
    return SLOT_PATH.fullmatch(path) is not None or ASK_PATH.fullmatch(path) is not None


def pack_address(address: ActorAddress) -> tuple[int, bytes]:
    """Encode the ref of an actor."""
    return ADDRESS, encode_message(
        (address.system, address.path, address.host, address.port, address.uid, address.incarnation)
    )


def pack_singleton(address: ActorAddress) -> tuple[int, bytes]:
    """Encode the ref of a singleton: its address on this node. `unpack_address` decodes it."""
    return SINGLETON, pack_address(address)[1]


def unpack_address(payload: memoryview) -> ActorAddress:
    """Decode the ref of an actor or singleton.

    Raises:
        DecodeError: the payload is malformed.
    """
    read = _decode_address(payload)
    return ActorAddress(read.system, read.path, read.host, read.port, read.uid, read.incarnation)


def pack_reply(number: int) -> tuple[int, bytes]:
    """Encode the reply ref of an ask of the sender or, if one end is a client, of the client."""
    return REPLY, number.to_bytes(8, "big")


def pack_receiver_reply(number: int) -> tuple[int, bytes]:
    """Encode the reply ref of an ask of the receiving node. `unpack_reply` decodes it."""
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
    """Encode the ref of an entity."""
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
    """Encode a broadcast ref."""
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


RefWriter: TypeAlias = Callable[[ActorRef[Any]], tuple[int, bytes]]
"""Encodes a ref for one connection, as extension code and payload."""
RefReader: TypeAlias = Callable[[int, memoryview], ActorRef[Any]]
"""Decodes a ref from one connection, by extension code and payload. It raises `DecodeError` for a malformed ref."""

TIMESTAMP: Final = -1
ZONED_TIME: Final = 16
"""Extension code of a time with a zone; see `zoned_times`. Like a timestamp, it is no ref."""

KEPT_REF: Final = 127
"""Extension code of refs while `EncodedMessage.decode` runs. The payload is an index in `EncodedMessage.refs`."""

_short_strings: Final = b"|".join(b"[\\x%02x].{%d}" % (0xA0 + size, size) for size in range(32))
_FIXED: Final = re.compile(
    rb"(?:[\x00-\x9f\xc0\xc2\xc3\xe0-\xff]|[\xcc\xd0].|[\xcd\xd1\xdc\xde].{2}|[\xca\xce\xd2\xdd\xdf].{4}|[\xcb\xcf\xd3].{8}|"
    + _short_strings
    + rb")*+",
    re.DOTALL,
)
"""Matches items whose size follows from the first byte. A container counts as its header only, because its items follow."""

_STRINGS: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
_EXTENSIONS: Final = {0xC7: 1, 0xC8: 2, 0xC9: 4}
_FIXED_EXTENSIONS: Final = {0xD4: 1, 0xD5: 2, 0xD6: 4, 0xD7: 8, 0xD8: 16}


class EncodedMessage:
    """A message in the encoded form in which it arrived.

    Parameters:
        name: wire name of the message type, which may be unknown here.
        body: the encoded message.
        read_ref: decodes its refs.
        decode_body: method `Codec.decode` of this node.

    Raises:
        DecodeError: the body is not MessagePack, or it has a malformed ref.
    """

    __slots__ = ("_decode_body", "name", "parts", "refs")

    def __init__(
        self, name: str, body: bytes, read_ref: RefReader, decode_body: Callable[[str, bytes, RefReader], Any]
    ) -> None:
        self.name: str = name
        self._decode_body = decode_body
        self.parts: list[bytes] = []
        self.refs: list[ActorRef[Any]] = []
        part_start = 0
        for start, code, payload, end in _extensions(body):
            self.parts.append(body[part_start:start])
            self.refs.append(read_ref(code, memoryview(body)[payload:end]))
            part_start = end
        self.parts.append(body[part_start:])

    def __repr__(self) -> str:
        return f"<encoded {self.name}>"

    def encode(self, write_ref: RefWriter) -> bytes:
        """Return the body, with its refs encoded for another connection."""
        if not self.refs:
            return self.parts[0]
        pieces = [self.parts[0]]
        for ref, part in zip(self.refs, self.parts[1:], strict=True):
            pieces += encode_message(Ext(*write_ref(ref))), part
        return b"".join(pieces)

    def decode(self) -> Any:
        """Decode the message.

        Raises:
            DecodeError: the type is not registered here, or the body does not match it.
        """
        numbers = {id(ref): index for index, ref in enumerate(self.refs)}
        body = self.encode(lambda ref: (KEPT_REF, numbers[id(ref)].to_bytes(4, "big")))
        return self._decode_body(self.name, body, lambda _, payload: self.refs[int.from_bytes(payload, "big")])


def decode_for_logs(message: Any) -> Any:
    """Return a message for logs and events: decoded, if its type is registered here."""
    if isinstance(message, EncodedMessage):
        with suppress(DecodeError):
            return message.decode()
    return message


def _extensions(body: bytes) -> list[tuple[int, int, int, int]]:
    """Find the refs in an encoded body. Returns (start, extension code, start of the payload, end) for each one."""
    found: list[tuple[int, int, int, int]] = []
    position, size = 0, len(body)
    while True:
        fixed = _FIXED.match(body, position)
        assert fixed is not None  # it also matches nothing
        position = max(position, fixed.end())  # `position` is beyond the end if a string was cut off
        if position >= size:
            break
        first = body[position]
        if first in _STRINGS:
            width = _STRINGS[first]
            position += 1 + width + int.from_bytes(body[position + 1 : position + 1 + width], "big")
            continue
        if first in _FIXED_EXTENSIONS:
            payload, length = position + 2, _FIXED_EXTENSIONS[first]
        elif first in _EXTENSIONS:
            width = _EXTENSIONS[first]
            payload, length = position + 2 + width, int.from_bytes(body[position + 1 : position + 1 + width], "big")
        else:
            raise DecodeError("the message is incomplete or not MessagePack")
        if payload + length > size:
            break
        code = int.from_bytes(body[payload - 1 : payload], "big", signed=True)
        if code not in (TIMESTAMP, ZONED_TIME):
            found.append((position, code, payload, payload + length))
        position = payload + length
    if position != size:
        raise DecodeError("the message is incomplete")
    return found
