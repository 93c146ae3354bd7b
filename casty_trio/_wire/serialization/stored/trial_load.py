"""Loads stored values with the types of a new release, to learn whether a `Change` harms them."""

from collections.abc import Iterator, Mapping
from types import NoneType
from typing import Any, Final, get_args, is_protocol

from casty_trio._wire.serialization.protocol_messages import MALFORMED
from casty_trio._wire.serialization.stored.layout_changes import Change
from casty_trio._wire.serialization.stored.plain_values import decode_plain, is_map
from casty_trio._wire.serialization.stored.state_codec import StateCodec, stored_name
from casty_trio._wire.serialization.types.message_types import union_members
from casty_trio._wire.serialization.types.pydantic_models import EXTRA, generic_origin
from casty_trio._wire.serialization.types.type_inspection import TypeInfo, TypeInspector, TypeKind, is_data, runtime_class
from casty_trio.errors import CastyError, DecodeError

_MISSING: Final = (None, int)
"""A value with an annotation that does not allow it."""


class TrialLoad:
    """Judges the uncertain changes of one annotation by its stored values.

    One value that loads with a type that the annotation does not allow is enough, because nothing else would notice it. A
    value that fails to load fails only its own actor, which may be archived. So that counts only if no other value loads.
    """

    def __init__(self, codec: StateCodec, annotation: Any, changes: list[Change]) -> None:
        self._codec = codec
        self._inspector = codec.codec.inspector
        self._annotation = annotation
        self._narrowing = [change for change in changes if change.is_narrowing]
        self._misread: Change | None = None
        self._errors = dict.fromkeys(changes, "")  # of the changes with which no value has loaded yet
        classes = [runtime_class(each) for each in union_members(annotation) if each is not type(None)]
        self._classes = tuple(map(generic_origin, classes)) if all(map(is_data, classes)) else ()

    @property
    def problem(self) -> str:
        """The harm to the values that were added, with its cure; "" if there is none."""
        if self._misread:
            return f"{self._misread.text}, which a stored value does not fit. {self._misread.cure}"
        failed = [(change, error) for change, error in self._errors.items() if error]
        if not failed:
            return ""
        change, error = max(failed, key=lambda each: f".{each[0].field}" in each[1])
        return f"{change.text}, so no such value loads ({error}). {change.cure}"

    def add(self, stored: bytes) -> bool:
        """Load one stored value. Returns whether further values could not change the `problem`."""
        try:
            plain = self._plain(stored)
        except (CastyError, TypeError, *MALFORMED):  # no changed type causes this, and the calls of its actor report it
            return False

        error = self._load(stored, plain)
        for change in [each for each in self._errors if not each.is_replaced or _values(plain, each.field)]:
            if error:
                self._errors[change] = error
            else:
                del self._errors[change]
        return self._misread is not None or not (self._errors or self._narrowing)

    def _plain(self, stored: bytes) -> object:
        return decode_plain(self._codec.upcast(stored, self._annotation)[1])

    def _load(self, stored: bytes, plain: object) -> str:
        """Return why a value does not load; "" if it does."""
        try:
            value = self._codec.decode(stored, self._annotation)
        except DecodeError as error:
            # A `__post_init__` or a hook may need something that the program sets up later.
            return "" if error.__cause__ and self._inspector.runs_program_code(self._annotation) else str(error)

        if self._classes and value is not None and not isinstance(value, self._classes):
            return f"the annotation does not allow the class {stored_name(stored)}"  # `DurableState` refuses it, too
        self._misread = next((each for each in self._narrowing if self._is_misread(each, value, plain)), None)
        return ""

    def _is_misread(self, change: Change, value: object, plain: object) -> bool:
        if change.is_loose:
            return not _fits(self._inspector, value, self._annotation)

        # A dict has become a class, which may lack some of its keys.
        encoded = self._codec.try_encode(value)
        kept = {key for key, _ in _entries(self._plain(encoded) if encoded else plain)}
        return any(key not in kept for key, _ in _entries(_values(plain, change.field)))


def _values(plain: object, field: str) -> list[object]:
    """Return the values of a field at any depth, unless they are None or empty. "" stands for the whole value."""
    found = [item for key, item in _entries(plain) if key == field] if field else [plain]
    return [each for each in found if each not in (None, [], {})]


def _entries(plain: object) -> Iterator[tuple[object, object]]:
    """Yield the keys and values of all maps in a plain value."""
    todo: list[Any] = [plain]
    for each in todo:  # the loop appends to the list
        if is_map(each):
            yield from each.items()
            todo += each.values()
        elif type(each) is list:
            todo += each


def _fits(inspector: TypeInspector, value: Any, annotation: Any) -> bool:
    """Whether an annotation allows a loaded value."""
    info = inspector.info(annotation)
    cls: Any = Mapping if runtime_class(annotation) is Mapping else generic_origin(info.cls)  # it allows a frozendict
    if info.kind in (TypeKind.OPTIONAL, TypeKind.PLAIN_UNION, TypeKind.UNION):
        members = (*info.parts, NoneType) if info.kind is TypeKind.OPTIONAL else info.parts
        return any(_fits(inspector, value, each) for each in members)
    if info.kind is TypeKind.LITERAL:
        return value in get_args(info.annotation)
    if not isinstance(cls, type) or is_protocol(cls):
        return info.kind is not TypeKind.WRAPPED or value is cls  # a sentinel is its own type
    if not isinstance(value, int | float if cls is float else cls):
        return info.wrapper is not None and info.wrapper.takes(value)
    return all(_fits(inspector, part, allowed) for part, allowed in _parts(info, value))


def _parts(info: TypeInfo, value: Any) -> list[tuple[Any, Any]]:
    """Return the parts of a value that the decoder has not checked, with their annotations. A missing part is `_MISSING`."""
    match info.kind:
        case TypeKind.ITEMS:
            return [(item, info.parts[0]) for item in value]
        case TypeKind.ROW:
            return list(zip(value, info.parts, strict=True)) if len(value) == len(info.parts) else [_MISSING]
        case TypeKind.DICT:
            return [pair for entry in value.items() for pair in zip(entry, info.parts, strict=True)]
        case TypeKind.DATA if info.cls is dict:
            extra = {key: value[key] for key in value.keys() - {field.name for field in info.fields}}
            given = value | {EXTRA: extra}
            fields = [field for field in info.fields if field.required or field.name in given]
            return [(given[field.name], field.annotation) if field.name in given else _MISSING for field in fields]
        case TypeKind.DATA if get_args(info.annotation):
            return [(getattr(value, field.name), field.annotation) for field in info.fields]
        case TypeKind.WRAPPED if info.wrapper is None or issubclass(info.cls, Mapping):  # an alias, or a ``frozendict``
            return [(info.wrapper.unwrap(value) if info.wrapper else value, info.parts[0])]
        case _:
            return []
