"""Encodes single values by an annotation, such as the arguments and the result of a method."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from itertools import count
from typing import Any, Final

import msgspec

from casty_trio._wire.serialization.memory_limit import MemoryLimit
from casty_trio._wire.serialization.stored.state_codec import StateCodec, encode
from casty_trio._wire.serialization.stored.unknown_fields import describe_unknown_field
from casty_trio._wire.serialization.types.type_inspection import MAX_CACHED
from casty_trio._wire.serialization.types.type_names import set_wire_name, wire_name
from casty_trio.errors import DecodeError, EncodeError

_numbers: Final = count()


@lru_cache(MAX_CACHED)
def _holder_class(module: str, owner: str, field: str, annotation: Any, spelling: str) -> type[msgspec.Struct]:
    """Create a struct ``module.owner`` with the one field ``field: annotation``, in which a single value is encoded.

    The result is cached. ``spelling`` is the annotation as a string, and serves only as a part of the cache key. It keeps
    ``Union[A, B]`` and ``Union[B, A]`` apart, which Python considers equal.
    """
    holder = msgspec.defstruct(owner, [(field, annotation)], module=module)
    set_wire_name(holder, f"{owner}.{field}#{next(_numbers)}")  # it is never sent, and several owners may have one name
    return holder


class AnnotationCodec:
    """Encodes the values of one annotation as plain MessagePack, without the name of their class.

    `Codec` works on classes. So the value is put into a class with one field, and the bytes of the field are cut out.

    Parameters:
        codec: the codec of the system. Values may contain only refs that outlive their nodes.
        module: the module of the owner, for errors.
        owner: the function or class to which the value belongs, for errors.
        field: the name of the value, for errors.
        annotation: the type of the value.

    Attributes:
        is_stored: whether the check of `encode` lets `Any` admit only classes that a restarted program knows.

    Raises:
        UnsupportedTypeError: values of this type cannot be sent.
    """

    __slots__ = ("_codec", "_field", "_holder", "_may_change", "_name", "_prefix", "annotation", "is_stored")

    def __init__(self, codec: StateCodec, module: str, owner: str, field: str, annotation: Any) -> None:
        self.annotation: Any = annotation
        self._codec = codec
        self._field = field
        try:
            self._holder = _holder_class(module, owner, field, annotation, str(annotation))
        except TypeError:  # the metadata in an `Annotated` need not be hashable
            self._holder = _holder_class.__wrapped__(module, owner, field, annotation, "")
        annotation = codec.codec.inspector.reach(self._holder)[0].parts[0]  # in a field, it may be a `SubclassOf`
        self._name = wire_name(self._holder)
        self._prefix = encode({field: None})[:-1]
        codec.codec.register(self._holder)
        self._may_change = codec.codec.inspector.runs_program_code(annotation)
        self.is_stored: bool = True

    def encode(self, value: object, *, check: bool = False) -> bytes:
        """Encode a value. With ``check``, it is also checked that it fits the annotation, and comes back the same.

        Raises:
            EncodeError: the value cannot be encoded, or fails the check.
        """
        codec = self._codec
        held = self._holder(value)
        encoded = codec.codec.encode(held, codec.write_lasting_ref, declared=check and self.is_stored)[1][
            len(self._prefix) :
        ]
        if check:
            try:
                copy = self._holder(self.decode(encoded))
            except DecodeError as error:
                raise EncodeError(str(error)) from error
            codec.codec.check_copy(held, self._name, copy)
        return encoded

    def describe_unknown_field(self, encoded: bytes) -> str:
        """Return a warning about a field of an encoded value that its class lacks; "" if there is no such field."""
        if self.annotation in (bytes, str, int, float, bool):
            return ""
        try:
            if self.encode(self.decode(encoded, stored=True)) == encoded:
                return ""
        except (DecodeError, EncodeError):  # the code that uses the value reports this error
            return ""
        return describe_unknown_field(self._codec, self._name, self._prefix + encoded)

    def encode_unchanged(self, value: object) -> bytes:
        """Encode a value whose receiver checks its type. It is compared with a copy only if decoding could change it.

        Raises:
            EncodeError: the value cannot be encoded, or would arrive changed.
        """
        codec = self._codec.codec
        before = codec.changeable_parts
        encoded = self.encode(value)
        if self._may_change or codec.changeable_parts != before:
            with suppress(DecodeError):  # the receiver reports it
                codec.check_copy(self._holder(value), self._name, self._holder(self.decode(encoded, stored=True)))
        return encoded

    def decode(self, encoded: bytes, *, stored: bool = False, limit: MemoryLimit | None = None) -> Any:
        """Decode a value.

        ``limit`` replaces the codec's limit for the memory of the result. With ``stored``, for bytes from the store, no
        limit applies and no validators run.

        Raises:
            DecodeError: the value does not fit the annotation, or is too large.
        """
        codec = self._codec
        try:
            held = codec.codec.decode(self._name, self._prefix + encoded, codec.read_ref, stored=stored, limit=limit)
        except DecodeError as error:
            raise type(error)(str(error).removeprefix(f"{self._name}: ")) from error.__cause__
        return getattr(held, self._field)
