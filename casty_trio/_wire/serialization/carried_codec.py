"""Encodes the value of a `Carried` as an argument of its type (L44).

A value travels as two strings. Its *text* is JSON: people type it and read it in logs, and version 0.3.0 has nothing else.
Its *exact form* has three parts, with spaces between them:

1. A hash of the text, because a node of 0.3.0 passes the exact form on even if it has replaced the text.
2. A hash of the type, if the text says all about the value. A reader with that type decodes only the text, which is faster.
3. The value as an argument, in Base64: the versions of its classes, its `ClassNotes`, and its compressed body. If the text
   says all, the body is the text as MessagePack, and is left out.
"""

import zlib
from binascii import a2b_base64, b2a_base64
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from typing import Any, Final, NoReturn

import msgspec

from casty_trio._base.carried_values import MAX_CARRIED, NOT_JSON, TYPED_IN
from casty_trio._wire.serialization.codec import Codec, Versions, describe_without_value
from casty_trio._wire.serialization.json_values import from_json, json_decoder, refuse_unknown_keys, to_json
from casty_trio._wire.serialization.stored.annotation_codec import AnnotationCodec
from casty_trio._wire.serialization.stored.layouts import TypeLayout, layout_of
from casty_trio._wire.serialization.stored.state_codec import StateCodec, encode
from casty_trio._wire.serialization.stored.versions import upcast_sent
from casty_trio._wire.serialization.types.pydantic_models import is_model
from casty_trio.errors import DecodeError, EncodeError

_HAS_BODY: Final = " - "
"""The second part of an exact form that has a body, with its spaces."""

_WINDOW: Final = -14  # 16 KiB, without a header
_MAX_BODY: Final = 16 * MAX_CARRIED

_decode_argument: Final = msgspec.msgpack.Decoder(tuple[Versions, bytes, bytes]).decode


class CarriedCodec:
    """Encodes the values of one `Carried`. It belongs to no system, so it knows no refs and no ``converter``.

    Like a `Codec`, it serves only one thread at a time.
    """

    def __init__(self, cls: Any) -> None:
        self._type = cls
        self._codec = Codec(upcast=upcast_sent)
        state_codec = StateCodec(self._codec, lambda ref: None, _refuse_ref)
        self._argument = AnnotationCodec(state_codec, "__main__", "Carried", "value", cls)
        self._is_native = self._codec.inspector.native(self._argument.field_type)
        self._type_hash = _hash(f"{self._codec.fingerprint([cls])!r} {self._argument.versions}")
        self._short_form = ""

    def encode(self, value: object) -> tuple[str, str]:
        """Return the text and the exact form. Raises `EncodeError`."""
        text = self._text_of(value)
        is_json = not text.startswith(NOT_JSON)
        may_be_short = is_json and self._is_native
        try:
            body = self._argument.encode(value, check=not may_be_short)
        except EncodeError as error:
            # MessagePack has no integers of 128 bits, such as trace ids. Their text is enough.
            if is_json and isinstance(error.__cause__, OverflowError):
                return text, ""
            raise

        # The text has come back as an equal value, so a body that says the same needs no check.
        if may_be_short and body == _body_of(text):
            if self._argument.versions or not self._short_form:  # only with upcasters, it depends on the value
                self._short_form = f"{self._type_hash} {self._pack(body, b'')}"
            return text, f"{_checksum(text)} {self._short_form}"

        if may_be_short:
            self._argument.encode(value, check=True)

        # Version 0.3.0 counts the exact form towards its limit. With the text as a dictionary, the body takes little room.
        compressor = zlib.compressobj(wbits=_WINDOW, memLevel=2, zdict=text.encode())
        compressed = compressor.compress(body) + compressor.flush()
        return text, f"{_hash(text)}{_HAS_BODY}{self._pack(body, compressed)}"

    def _pack(self, body: bytes, compressed: bytes) -> str:
        notes = self._argument.add_notes(body, defaults=True).removesuffix(body)
        return b2a_base64(encode((self._argument.versions or {}, notes, compressed)), newline=False).decode()

    def decode(self, text: str, exact: str, is_stored: bool) -> Any:
        """Return the value, as a sent argument is decoded. Raises `DecodeError`.

        With ``is_stored``, only check it as a stored argument is checked, without the validators of models.
        """
        try:
            if not exact.startswith(_hash(text) if _HAS_BODY in exact else _checksum(text)):
                return self._decode_typed_in(text) if exact == TYPED_IN else self._decode_text(text, is_stored=is_stored)

            _, type_hash, argument = exact.split(" ")
            if type_hash == self._type_hash and self._json is not None:
                return self._json.decode(text)

            versions, notes, body = _decode_argument(a2b_base64(argument))
            body = zlib.decompressobj(_WINDOW, text.encode()).decompress(body, _MAX_BODY) if body else _body_of(text)
            if is_stored:
                return self._argument.load_argument(notes + body)
            return self._argument.decode(body, versions=versions)
        except DecodeError:
            raise
        except Exception as error:  # noqa: BLE001 - the classes of the program may raise anything
            raise DecodeError(describe_without_value(error)) from None

    def layout(self) -> TypeLayout:
        """Describe the type as that of an argument, for the records of a store (W16)."""
        return layout_of(self._codec, self._argument.field_type, with_fields=False)

    def _text_of(self, value: object) -> str:
        text = ""
        try:
            text = to_json(value)
            is_equal = self._json is not None and self._json.decode(text) == value
        except TypeError, ValueError, RecursionError, msgspec.MsgspecError:
            is_equal = False
        return text if is_equal else NOT_JSON + text

    def _decode_typed_in(self, text: str) -> Any:
        if text.startswith(("{", "[", '"')):
            return from_json(msgspec.Raw(text), self._type)
        with suppress(ValueError):
            return from_json(msgspec.Raw(text), self._type)
        return from_json(text, self._type)  # a UUID or an enum needs no quotes

    def _decode_text(self, text: str, *, is_stored: bool) -> Any:
        """Decode a value that has no exact form, such as one of version 0.3.0."""
        # Only its validators can convert JSON to a model.
        if is_stored and any(is_model(part.cls) for part in self._codec.inspector.reach(self._argument.field_type)):
            return refuse_unknown_keys(msgspec.Raw(text), self._type, skips_removed=True)

        # The version of such a value is unknown, so an unknown key may be a field that an upcaster would have renamed.
        # And as in an argument, a stored value must not lose a field.
        if self._json is None or self._argument.versions or is_stored:
            return from_json(msgspec.Raw(text), self._type, skips_removed=True)
        return self._json.decode(text)

    @cached_property
    def _json(self) -> msgspec.json.Decoder[Any] | None:
        with suppress(TypeError, RecursionError):
            return json_decoder(self._type)
        return None


def _body_of(text: str) -> bytes:
    return encode(msgspec.json.decode(text))


def _checksum(text: str) -> str:
    """Return a quick hash. A user could forge it, so it must not select a body, which would replace the text."""
    return f"{zlib.crc32(text.encode()):08x}"


def _hash(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]


def _refuse_ref(code: int, payload: memoryview) -> NoReturn:
    raise DecodeError("a carried value cannot contain a ref")
