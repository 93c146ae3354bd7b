"""Forwards messages without decoding them.

`EncodedMessage` lets a node forward a message that it cannot decode, because it may run another version of the program. Only
the refs in the message are read and written again; all other bytes stay as they are.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from msgspec.msgpack import Ext

from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.protocol_messages import encode_message
from casty_trio._wire.serialization.refs import TIMESTAMP, ZONED_TIME, RefReader, RefWriter
from casty_trio.errors import DecodeError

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
        for start, code, payload, end in find_extensions(body):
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


def decode_for_logs(message: object) -> Any:
    """Return a message for logs and events: decoded, if its type is registered here."""
    if isinstance(message, EncodedMessage):
        with suppress(DecodeError):
            return message.decode()
    return message


def find_extensions(body: bytes) -> list[tuple[int, int, int, int]]:
    """Find the refs in an encoded body. Returns (start, extension code, start of the payload, end) for each one."""
    found: list[tuple[int, int, int, int]] = []
    position = 0
    size = len(body)
    while True:
        # The items of an array or map follow its header, so a flat scan finds the refs at any depth.
        fixed = _FIXED.match(body, position)
        assert fixed is not None  # it also matches nothing
        # If a string was cut off, `position` is beyond the end. It has to stay there for the check after the loop.
        position = max(position, fixed.end())
        if position >= size:
            break

        first = body[position]
        if first in _STRINGS:
            width = _STRINGS[first]
            position += 1 + width + int.from_bytes(body[position + 1 : position + 1 + width], "big")
            continue

        if first in _FIXED_EXTENSIONS:
            payload = position + 2
            length = _FIXED_EXTENSIONS[first]
        elif first in _EXTENSIONS:
            width = _EXTENSIONS[first]
            payload = position + 2 + width
            length = int.from_bytes(body[position + 1 : position + 1 + width], "big")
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
