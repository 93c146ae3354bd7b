"""Decodes stored values without the classes of the program, as plain data whose secrets are masked (M4)."""

import json
from contextlib import suppress
from typing import Final, cast
from zoneinfo import ZoneInfo

import msgspec

from casty_trio._base.refs.address import ActorAddress
from casty_trio._wire.serialization import refs
from casty_trio._wire.serialization.protocol_messages import MALFORMED
from casty_trio._wire.serialization.types.secret_values import ENCODED_KEY, MASK, SECRET_KEY
from casty_trio._wire.serialization.zoned_times import unpack_time
from casty_trio.errors import DecodeError

DAMAGED: Final = (DecodeError, TypeError, *MALFORMED)

_NOTES: Final = "(notes)"


def shown_value(encoded: bytes, max_bytes: int) -> object:
    """Return a value as JSON data. A larger or damaged one is replaced by a string with its size."""
    if len(encoded) <= max_bytes:
        with suppress(*DAMAGED):
            return masked_json(decode_untyped(encoded))
    return f"({len(encoded)} bytes)"


def _show_extension(code: int, payload: memoryview) -> str:
    if code == refs.CLASS_NOTES:
        return _NOTES
    if code == refs.ZONED_TIME:
        time = unpack_time(payload)
        return time.isoformat() + (f"[{time.tzinfo.key}]" if isinstance(time.tzinfo, ZoneInfo) else "")
    if code == refs.ENTITY:
        return "/".join(refs.unpack_entity(payload))
    if code == refs.BROADCAST:
        return refs.unpack_broadcast(payload)
    address: ActorAddress = refs.unpack_address(payload)
    return address.uri


decode_untyped: Final = msgspec.msgpack.Decoder(ext_hook=_show_extension).decode


def masked_json(value: object) -> object:
    """Convert decoded MessagePack to values that JSON has, and mask the secrets."""
    if type(value) is bytes and ENCODED_KEY in value:  # an encoded value in another one, as in the journal of a workflow
        return MASK
    if type(value) is dict:
        fields = cast("dict[object, object]", value)
        if SECRET_KEY in fields:
            return MASK
        return {key if isinstance(key, str) else json.dumps(masked_json(key)): masked_json(fields[key]) for key in fields}
    if type(value) is list or type(value) is tuple:
        parts = cast("list[object]", value)
        return masked_json(parts[-1]) if parts and parts[0] is _NOTES else [masked_json(part) for part in parts]
    return value if value is None or isinstance(value, str | int | float) else msgspec.to_builtins(value)
