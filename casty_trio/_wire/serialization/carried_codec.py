"""Encodes the value of a `Carried` as an argument of its type (L44).

A value has a *text*, which is JSON: people type it and read it in logs, and version 0.3.0 has nothing else. If the value
contains a class, or JSON would change it, it also has an *exact form*: the stored form of an argument, with its versions.

A node of 0.3.0 passes the exact form on even if it has replaced the text. So the exact form starts with a hash of its text.
"""

import zlib
from base64 import b64decode, b64encode
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, NoReturn

import msgspec

from casty_trio._base.carried_values import MAX_CARRIED, TYPED_IN
from casty_trio._base.hashes import blake2b
from casty_trio._wire.serialization.codec import Codec, Versions
from casty_trio._wire.serialization.json_values import from_json, json_decoder, to_json
from casty_trio._wire.serialization.stored.annotation_codec import AnnotationCodec
from casty_trio._wire.serialization.stored.state_codec import StateCodec, encode
from casty_trio._wire.serialization.stored.versions import upcast_sent
from casty_trio.errors import DecodeError

NOT_JSON: Final = "~"
"""The start of a text that version 0.3.0 would misread. So it refuses the value."""

_WINDOW: Final = -14  # 16 KiB, without a header

_decode_exact: Final = msgspec.msgpack.Decoder(tuple[Versions, bytes]).decode


class CarriedCodec:
    """Encodes the values of one `Carried`. It belongs to no system, so it knows no refs and no ``converter``.

    Like a `Codec`, it serves only one thread at a time.
    """

    def __init__(self, cls: Any) -> None:
        self._type = cls
        codec = StateCodec(Codec(upcast=upcast_sent), lambda ref: None, _refuse_ref)
        self._argument = AnnotationCodec(codec, "__main__", "Carried", "value", cls)

    def encode(self, value: object) -> tuple[str, str]:
        """Return the text and the exact form, which is empty if the text is enough. Raises `EncodeError`."""
        argument = self._argument
        if argument.versions is None and not (text := self._text_of(value)).startswith(NOT_JSON):
            return text, ""  # such as an id of 128 bits, which no argument can be
        body = argument.encode(value, check=True)
        text = self._text_of(argument.decode(body, stored=True))
        exact = encode((argument.versions or {}, argument.add_notes(body, defaults=True)))
        # Version 0.3.0 counts the exact form towards its limit. With the text as a dictionary, it takes little room.
        packer = zlib.compressobj(wbits=_WINDOW, memLevel=2, zdict=text.encode())
        return text, _hash(text) + b64encode(packer.compress(exact) + packer.flush()).decode()

    def _text_of(self, value: object) -> str:
        text = ""
        with suppress(TypeError, ValueError, RecursionError, msgspec.MsgspecError):
            text = to_json(value)
            if self._json is not None and self._json.decode(text) == value:
                return text
        return NOT_JSON + text

    def decode(self, text: str, exact: str, is_stored: bool) -> Any:
        """Return the value, as a sent or a stored argument is decoded. Raises `DecodeError`."""
        try:
            if not exact.startswith(_hash(text)):
                return self._decode_text(text, is_typed_in=exact == TYPED_IN)
            packed = b64decode(exact.removeprefix(_hash(text)))
            versions, stored = _decode_exact(zlib.decompressobj(_WINDOW, text.encode()).decompress(packed, 8 * MAX_CARRIED))
            if is_stored:
                return self._argument.load_argument(stored)
            return self._argument.decode(self._argument.without_notes(stored), versions=versions)
        except DecodeError:
            raise
        except (ValueError, RecursionError, zlib.error, msgspec.MsgspecError) as error:  # its text may repeat the value
            raise DecodeError(str(error) if exact == TYPED_IN else "its JSON has another form") from None

    def _decode_text(self, text: str, *, is_typed_in: bool) -> Any:
        if is_typed_in:
            if not text.startswith(("{", "[", '"')):  # a UUID or an enum needs no quotes
                with suppress(ValueError):
                    return from_json(msgspec.Raw(text), self._type)
                return from_json(text, self._type)
        # The version of such a value is unknown. If its class has upcasters, an unknown key may be an old field.
        elif self._json is not None and not self._argument.versions:
            return self._json.decode(text)
        return from_json(msgspec.Raw(text), self._type)

    @cached_property
    def _json(self) -> msgspec.json.Decoder[Any] | None:
        with suppress(TypeError, RecursionError):
            return json_decoder(self._type)
        return None


def _hash(text: str) -> str:
    return blake2b(text.encode(), digest_size=8).hexdigest()


def _refuse_ref(code: int, payload: memoryview) -> NoReturn:
    raise DecodeError("a carried value cannot contain a ref")
