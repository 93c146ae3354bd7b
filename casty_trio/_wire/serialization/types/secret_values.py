"""Marks the secrets of pydantic in encoded values, so that a reader without the classes of the program can mask them.

A secret is encoded as the map ``{"$secret": value}``. A map, unlike an extension of MessagePack, needs no code in the parts
that forward messages, convert old versions or keep unknown fields. The value is not encrypted.

A mark that decoders do not see, such as a longer header of a string, would be lost in silence when an upcaster encodes the
value again.
"""

from typing import Any, Final, get_args, get_origin

import msgspec

SECRET_KEY: Final = "$secret"

MASK: Final = "**********"
"""Stands for a secret of any length, as in pydantic."""

ENCODED_KEY: Final = msgspec.msgpack.encode(SECRET_KEY)
"""The encoded key that marks a secret. Searching for these bytes finds a secret at any depth of an encoded value."""

_KEY_IN_REPR: Final = repr(ENCODED_KEY)[2:-1]


class MarkedSecret[T](msgspec.Struct, frozen=True, rename={"value": SECRET_KEY}):
    """The encoded form of a secret."""

    value: T

    def __repr__(self) -> str:
        return MASK


def marked_type(value_type: Any) -> Any:
    """Return the type of ``{"$secret": value}``, the encoded form of a pydantic secret that contains a ``value_type``.

    For `str`, `bytes` and `int`, it also accepts the bare value. So a stored `str` field may become a `SecretStr`.
    """
    marked: Any = MarkedSecret
    return marked[value_type] | value_type if value_type in (str, bytes, int) else marked[value_type]


def unmarked_type(annotation: Any) -> Any:
    """Return ``T`` for ``MarkedSecret[T]``, and any other annotation unchanged.

    This lets users write a secret in JSON as a plain value, without ``{"$secret": ...}`` around it.
    """
    return get_args(annotation)[0] if get_origin(annotation) is MarkedSecret else annotation


def unmarked(decoded: Any) -> Any:
    """Return the value inside a `MarkedSecret`. Any other value is returned unchanged."""
    marked: MarkedSecret[Any] = decoded
    return marked.value if type(marked) is MarkedSecret else decoded


def masked_repr(text: str) -> str:
    """Hide secrets in ``text``, the ``repr`` of an object with encoded bytes: mask everything from the first secret on."""
    start, key, _ = text.partition(_KEY_IN_REPR)
    return f"{start}{MASK}..." if key else text


class WithEncodedValues(msgspec.Struct, frozen=True):
    """A base class for messages that contain encoded values. Its ``repr`` hides secrets, because dead letters get logged."""

    def __repr__(self) -> str:
        return masked_repr(super().__repr__())
