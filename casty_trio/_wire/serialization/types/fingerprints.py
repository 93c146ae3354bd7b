"""Fingerprints of types: hashes that change when the names or types of fields change, at any depth.

Snapshots store them. So a fingerprint contains only wire names, field names and literals. It does not contain the ``repr``
of a type or the order of a union, which depend on the process and on the version of Python.
"""

from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Any, get_args

from casty_trio._wire.serialization.types.type_inspection import (
    TypeInfo,
    TypeInspector,
    TypeKind,
    declaring_class,
    fields_of,
    is_data,
)
from casty_trio._wire.serialization.types.type_names import upcasters_of, wire_name
from casty_trio.errors import UnsupportedTypeError


def fingerprint(inspector: TypeInspector, types: Iterable[Any]) -> bytes:
    """Return the fingerprint of some types, which may be in any order."""
    description = _Description(inspector)
    lines = {description.name(each) for each in types}
    for info in description.classes:  # grows
        lines.add(f"{description.name(info.annotation)} = {description.fields(info)}")
    return sha256("\n".join(sorted(lines)).encode()).digest()[:8]


class _Description:
    """Describes types as strings. The fields of each class are described only once, because classes may contain each other.

    Attributes:
        classes: the data classes that were named so far.
    """

    def __init__(self, inspector: TypeInspector) -> None:
        self.classes: list[TypeInfo] = []
        self._inspector = inspector

    def name(self, annotation: Any, outer: tuple[TypeInfo, ...] = ()) -> str:
        """Describe a type without the fields of its classes. ``outer`` are the types that contain it."""
        try:
            info = self._inspector.info(annotation)
        except UnsupportedTypeError:  # a part that only a hook of the program encodes
            return "?"
        if info in outer:  # an alias that contains itself
            return "..."
        has_parts = info.kind not in (TypeKind.DATA, TypeKind.CUSTOM)
        parts = [self.name(part, (*outer, info)) for part in (info.parts if has_parts else get_args(info.annotation))]
        match info.kind:
            case TypeKind.OPTIONAL:
                return "|".join(sorted([*parts, "None"]))
            case TypeKind.UNION | TypeKind.PLAIN_UNION:
                return "|".join(sorted(parts))
            case TypeKind.LITERAL:
                return "|".join(sorted(map(ascii, get_args(info.annotation))))
            case TypeKind.ENUM:
                parts = list(info.cls.__members__)
            case TypeKind.ITEMS:
                parts.append("...")
            case _ if is_data(declaring_class(info)) and info not in self.classes:
                self.classes.append(info)
            case _:
                pass
        cls = declaring_class(info)
        return f"{wire_name(cls) if isinstance(cls, type) else '?'}[{','.join(parts)}]"

    def fields(self, info: TypeInfo) -> str:
        """Describe the version and the fields of a data class."""
        fields = info.fields
        if info.kind is TypeKind.CUSTOM:
            with suppress(UnsupportedTypeError):  # this may be the reason for the hook
                fields = fields_of(info.annotation)
        described = [f"{field.name}/{field.key}:{self.name(field.annotation)}" for field in fields]
        return f"{len(upcasters_of(declaring_class(info)))}({','.join(described)})"
