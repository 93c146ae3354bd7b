"""The fields in ``index=`` of an entity class, and their values as the store compares them.

The index never contains a default that the stored state lacks, because the next release may have another default. It has
`ABSENT` for such a field. A search for the caller's default also reads these entries. So the releases share one index,
and each one finds the states as it decodes them.

A default in the name of the field would be simpler, but then `find` would fail during each such deploy, and always for a
factory such as `date.today`.
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final, Literal, cast, get_args, get_origin
from uuid import UUID  # noqa: TID251 - the type, not a source of ids

import msgspec

from casty_trio._base.hashes import blake2b
from casty_trio._stores.state_index import IndexValues
from casty_trio._wire.serialization.stored.plain_values import decode_plain, field_keys, is_map
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio._wire.serialization.types.encoding_errors import name_of
from casty_trio._wire.serialization.types.field_defaults import NO_DEFAULT, FieldDefault, defaults_of
from casty_trio._wire.serialization.types.message_types import strip_annotation, union_members
from casty_trio._wire.serialization.types.type_inspection import fields_of, is_data, runtime_class
from casty_trio._wire.serialization.types.type_names import upcasters_of
from casty_trio.errors import DecodeError, SettingsError, UnsupportedTypeError, UsageError

INDEXABLE: Final = (str, int, float, bytes, NoneType, Enum, UUID, Decimal, date, timedelta)

PARAMETERS_OF_FIND: Final = ("prefix", "after")

NO_VALUE: Final = bytes(16)
"""Takes the place of a digest if the state is None."""

ABSENT: Final = b"absent"
"""Takes the place of a digest if the stored state lacks the field, so that it gets its default when it is decoded."""

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class EntityIndex:
    """The indexed fields of one entity class.

    Parameters:
        owner: the name of the class, for errors.
        state_type: the type of its state.
        fields: the names in ``index=``.
        codec: decodes states.

    Attributes:
        stored_names: the name of each field in the store. It contains the version of the state, because an upcaster may
            change the values. So the index is filled again for each new version.

    Raises:
        UsageError: a field cannot be indexed; the error message says why.
    """

    def __init__(self, owner: str, state_type: Any, fields: Sequence[str], codec: StateCodec) -> None:
        self._owner = owner
        self._state_type = state_type
        members = list(union_members(state_type))
        others = [each for each in members if strip_annotation(each) is not NoneType]
        self._may_be_none = len(others) < len(members)
        self._type_with_fields = others[0] if len(others) == 1 else state_type
        self._state_class: Any = runtime_class(self._type_with_fields)
        self._codec = codec
        self._types = {field: self._check_field(field) for field in fields}
        defaults: Mapping[str, FieldDefault] = defaults_of(self._state_class) if fields else {}
        self._defaults = {field: defaults[field] for field in fields if field in defaults}
        is_struct = bool(fields) and issubclass(self._state_class, msgspec.Struct)
        self._omits_defaults = is_struct and self._state_class.__struct_config__.omit_defaults
        self.stored_names: dict[str, str] = {
            field: f"{field}:{1 + len(upcasters_of(self._state_class))}" for field in fields
        }

    def _check_field(self, field: str) -> tuple[Any, ...]:
        """Check that a field can be indexed, and return its possible types: one, or the members of its union."""
        state = strip_annotation(self._type_with_fields)
        start = f"{self._owner} has {field!r} in index="
        known = {each.name: each.annotation for each in fields_of(state)} if is_data(get_origin(state) or state) else {}
        if field not in known or not field.isidentifier():
            names = ", ".join(known) or "none"
            raise UsageError(f"{start}, which is not a field of {name_of(state)}: its fields are {names}")
        if field in PARAMETERS_OF_FIND:
            raise UsageError(f"{start}, and find() has a parameter of its own with this name: rename the field")

        members = tuple(map(strip_annotation, union_members(known[field])))
        for member in members:
            if get_origin(member) is not Literal and not (isinstance(member, type) and issubclass(member, INDEXABLE)):
                raise UnsupportedTypeError(
                    f"{start}, but values of {name_of(member)} cannot be indexed: use a field of the state with one "
                    "str, bytes, number, bool, enum, UUID, date, datetime, timedelta or None"
                )
        return members

    def values_of(self, state: object) -> IndexValues:
        """Return the name and the hashed value of each indexed field of a state.

        If the state is None, each field gets a marker that matches no search.
        """
        if state is None:
            return tuple((name, NO_VALUE) for name in self.stored_names.values())
        omitted = self._defaults.items() if self._omits_defaults else ()
        return self._values(state, [field for field, default in omitted if getattr(state, field) is default.value])

    def values_of_stored(self, encoded: bytes) -> IndexValues:
        """Decode a stored state, and return the name and the hashed value of each indexed field.

        A field that was not stored, as by an older release, gets the marker `ABSENT` instead of its default. The errors are
        those of `decode`.
        """
        state = self.decode(encoded)
        if state is None or not self._defaults:
            return self.values_of(state)
        plain = decode_plain(self._codec.upcast(encoded, self._state_type)[1])
        keys = field_keys(type(state), fields_of(strip_annotation(self._type_with_fields)), plain)
        stored = plain if is_map(plain) else range(len(plain))
        absent = [field for field in self._defaults if keys[field] not in stored]
        return self._values(state, [field for field in absent if not self._is_computed(field, state, encoded)])

    def _is_computed(self, field: str, state: object, encoded: bytes) -> bool:
        """Whether a field that ``encoded`` lacks is computed from the other fields, as by ``__post_init__``.

        That is assumed if its value in the decoded ``state`` is not the default, and a second decoding gives the same value.
        """
        digest = self._digest_of(state, field)
        return not self._is_default(field, digest) and digest == self._digest_of(self.decode(encoded), field)

    def _is_default(self, field: str, digest: bytes) -> bool:
        default = self._defaults[field].make() if field in self._defaults else NO_DEFAULT
        return default is not NO_DEFAULT and _digest(default) == digest

    def _values(self, state: object, absent: Sequence[str]) -> IndexValues:
        names = self.stored_names.items()
        return tuple((name, ABSENT if field in absent else self._digest_of(state, field)) for field, name in names)

    def _digest_of(self, state: Any, field: str) -> bytes:
        return _digest(state.get(field) if self._state_class is dict else getattr(state, field))

    def matches(self, state: object, given: Mapping[str, object]) -> bool:
        """Whether a decoded state has the values in the keywords of a call of ``find``."""
        return all(state is not None and self._digest_of(state, field) == _digest(value) for field, value in given.items())

    def absent_values(self, given: Mapping[str, object]) -> list[IndexValues]:
        """Return the extra index searches that find states which were stored before a searched field existed.

        ``given`` has the fields and values that were passed to ``find``. Such a state is decoded with the field's default,
        so there is one search for each given value that equals its default.
        """
        defaults = [field for field, value in given.items() if self._is_default(field, _digest(value))]
        others = self.wanted_values({field: value for field, value in given.items() if field not in defaults})
        return [((self.stored_names[field], ABSENT), *others) for field in defaults]

    def wanted_values(self, given: Mapping[str, object]) -> IndexValues:
        """Check the fields and values that were passed to ``find``, and return them as index names and hashed values.

        Raises:
            UsageError: a field is not indexed.
            SettingsError: a field cannot have its value.
        """
        for field, value in given.items():
            if field not in self._types:
                raise UsageError(
                    f"{self._owner} has no index for {field!r}: add the field to its class, as in "
                    f"'class {self._owner}(Entity[...], index={[*self._types, field]})'"
                )
            if not any(_fits(value, member) for member in self._types[field]):
                expected = " or ".join(map(_describe, self._types[field]))
                raise SettingsError(
                    f"find({self._owner}, {field}=...) compares for equality: pass {expected}, not {value!r:.100}"
                )
        return tuple((self.stored_names[field], _digest(value)) for field, value in given.items())

    def decode(self, encoded: bytes) -> Any:
        """Decode a stored state.

        Raises:
            DecodeError: it cannot be read, or has another class.
            StateVersionError: a newer version of the program has stored it.
        """
        self._codec.declare(self._state_type)
        state: object = self._codec.decode(encoded, self._state_type)
        if state is None and self._may_be_none:
            return None
        if is_data(self._state_class) and not isinstance(state, self._state_class):
            raise DecodeError(f"its class is {name_of(type(state))}, not {name_of(self._state_type)}")
        return state


def _fits(value: object, member: Any) -> bool:
    """Whether a searched value has a type that the indexed field can contain."""
    if get_origin(member) is Literal:
        return any(type(value) is type(each) and value == each for each in get_args(member))
    if isinstance(value, bool):
        return member is bool
    if isinstance(value, datetime) and member is date:
        return False
    return isinstance(value, member) or (isinstance(value, int) and member in (float, Decimal))


def _describe(member: Any) -> str:
    if get_origin(member) is Literal:
        return " or ".join(map(repr, get_args(member)))
    return "None" if member is NoneType else f"a value of the type {member.__name__}"


def _digest(value: object) -> bytes:
    """Hash a value for the index, so that it may have any length and any characters."""
    return blake2b(_canonical(value).encode(errors="surrogatepass"), digest_size=16).digest()


def _canonical(value: object) -> str:
    """A string that is the same for equal values. Stores contain its hash, so it must never change.

    A field keeps its strings if its type changes from `str` to an enum or `UUID`, or from one kind of number to another.
    """
    match value:
        case Enum():
            return _canonical(value.value if isinstance(value.value, INDEXABLE) else value.name)
        case str():
            return "text " + str.__str__(value)
        case UUID():
            return f"text {value}"
        case int() | float() | Decimal():
            return _canonical_number(value if isinstance(value, Decimal) else Decimal.from_float(value))
        case bytes():
            return f"bytes {value.hex()}"
        case datetime() if value.utcoffset() is not None:
            return f"instant {(value - EPOCH) // timedelta.resolution}"
        case date():
            return f"text {value.isoformat()}"
        case timedelta():
            return f"duration {value // timedelta.resolution}"
        case _:
            return "none"


def _canonical_number(number: Decimal) -> str:
    """Return a string that is the same for equal numbers. Unlike `Decimal.normalize`, this never rounds."""
    if not number.is_finite():
        return f"number {number}"
    sign, digits, exponent = number.as_tuple()
    text = "".join(map(str, digits)).rstrip("0")
    return f"number {'-' * sign}{text}e{cast('int', exponent) + len(digits) - len(text)}" if text else "number 0"
