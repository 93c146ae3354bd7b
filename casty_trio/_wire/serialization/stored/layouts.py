"""Describes how the values of a type are stored, and finds the changes of code after which they would be misread.

A stored value cannot show such a change. A renamed field looks like a new one, and the value 2 fits an enum before and after
a member was inserted. So the `TypeLayout` of a release is compared with the layouts of earlier releases.

Classes are compared by their place in the value, and not by their names, because most nested classes are stored without one.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.stored.plain_values import is_array_class, tag_of
from casty_trio._wire.serialization.types.type_inspection import TypeInfo, TypeKind, declaring_class
from casty_trio._wire.serialization.types.type_names import removed_fields_of, upcasters_of

_UNIONS: Final = (TypeKind.OPTIONAL, TypeKind.PLAIN_UNION, TypeKind.UNION)
_CLASSES: Final = (TypeKind.DATA, TypeKind.ENUM)


class TypeShape(msgspec.Struct, frozen=True, omit_defaults=True):
    """One class, container or simple type in a `TypeLayout`. Stores keep this struct, so only add fields with defaults.

    Attributes:
        name: the wire name of the class.
        version: 1 plus the number of upcasters, for a data class or an enum. It is 0 for other types.
        parts: for each field or kind of item, the positions in `TypeLayout.shapes` of the types that it allows.
        has_fields: whether the keys of ``parts`` are the stored names of fields.
        removed: the ``removed_fields`` of the class.
        meanings: for an enum, the member that each stored value stands for. For a class that is stored as an array, the
            field at each position.
    """

    name: str
    version: int = 0
    parts: dict[str, list[int]] = {}
    has_fields: bool = False
    removed: list[str] = []
    meanings: dict[str, str] = {}


class TypeLayout(msgspec.Struct, frozen=True):
    """The types in the values of one annotation. ``roots`` has the positions of the types that a whole value may have."""

    roots: list[int]
    shapes: list[TypeShape]

    @property
    def root_names(self) -> set[str]:
        return {self.shapes[root].name for root in self.roots}


def layout_of(codec: Codec, annotation: Any, *, with_fields: bool = True) -> TypeLayout:
    """Describe a registered type. Without ``with_fields``, `find_change` ignores renamed fields."""
    found: list[TypeInfo] = []

    def positions(part: Any) -> list[int]:
        allowed = _alternatives(codec, part)
        found.extend([info for info in allowed if info not in found])
        return [found.index(info) for info in allowed]

    layout = TypeLayout(positions(annotation), [])
    for info in found:  # the loop appends to the list
        name = tag_of(info) or ""
        parts = {str(number): positions(part) for number, part in enumerate(info.parts)}
        if info.kind not in _CLASSES:
            layout.shapes.append(TypeShape(name, parts=parts))
            continue

        cls = declaring_class(info)
        shape = TypeShape(name, 1 + len(upcasters_of(cls)), parts, meanings=_meanings(codec, info))
        if info.kind is TypeKind.DATA and not shape.meanings:
            fields = {field.key: positions(field.annotation) for field in info.fields}
            shape = TypeShape(name, shape.version, fields, with_fields, sorted(removed_fields_of(cls)))
        layout.shapes.append(shape)
    return layout


def _alternatives(codec: Codec, annotation: Any) -> list[TypeInfo]:
    """Return the types that an annotation allows: the members of a union except None, and the subclasses of a base."""
    info = codec.inspector.info(annotation)
    if info.kind in _UNIONS:
        return [each for part in info.parts if part is not type(None) for each in _alternatives(codec, part)]
    if info.kind is not TypeKind.OPEN:
        return [info]
    possible = codec.registry.possible_types(annotation)
    return [info, *(each for each in possible if each.kind is TypeKind.DATA and info.cls in each.cls.__mro__)]


def _meanings(codec: Codec, info: TypeInfo) -> dict[str, str]:
    # `CattrsHooks` encodes the types that are not native. It stores fields and members by name, except those of a flag.
    is_native = codec.inspector.native(info.annotation)
    if info.kind is TypeKind.ENUM and (is_native or issubclass(info.cls, enum.Flag)):
        return {repr(member.value): str(member.name) for member in info.cls}
    if info.kind is TypeKind.DATA and is_native and is_array_class(info):
        return {f"at position {position}": field.key for position, field in enumerate(info.fields)}
    return {}


def find_change(earlier: Sequence[TypeLayout], new: TypeLayout) -> str:
    """Return how ``new`` would misread the values of ``earlier`` layouts, with the cure; "" if it reads them correctly.

    ``earlier`` ends with the layout that was used last. Fields are compared only with the last layout that has their class:
    a field that a rollback has removed is no reason to refuse another new field.
    """
    places: dict[str, tuple[TypeShape, str, list[TypeShape]]] = {}
    for old in reversed(earlier):
        for path, before, after, outermost in _common_places(old, new):
            places.setdefault(path, (after, outermost, []))[2].append(before)

    for after, outermost, history in places.values():
        upcaster = f'an upcaster to the class {outermost}, as in @message("{outermost}", upcasters=[...])'
        if change := _shifted_meaning(history, after):
            return f"{change}. Restore the old values or the old order, and add new ones at the end. Or add {upcaster}"

        before = history[0]
        gone = [key for key in before.parts if key not in after.parts and key not in after.removed]
        added = [key for key in after.parts if key not in before.parts and key not in before.removed]
        if before.has_fields and after.has_fields and gone and added:
            return (
                f"{after.name}.{gone[0]} is gone, and the new field {added[0]} would start with its default. If you have "
                f'renamed a field, add {upcaster}. Otherwise, write @message("{after.name}", '
                f"removed_fields={[*after.removed, *gone]}) above the class"
            )
    return ""


def _shifted_meaning(history: list[TypeShape], after: TypeShape) -> str:
    """Describe a stored value that would stand for another member or field. ``history`` starts with the last shape."""
    known = {value: name for before in reversed(history) for value, name in before.meanings.items()}
    for value, name in after.meanings.items():
        old_name = known.get(value, name)
        # A new name in the place of an old one that is gone only renames the member.
        if old_name != name and (old_name in after.meanings.values() or name in known.values()):
            return f"in {after.name}, the stored value {value} has meant {old_name}, and would now mean {name}"
    return ""


def _common_places(old: TypeLayout, new: TypeLayout) -> Iterator[tuple[str, TypeShape, TypeShape, str]]:
    """Yield the path of each place that both layouts have, its two shapes, and the name of its outermost class.

    An outermost class with another version is left out, with all classes inside it, because its upcasters convert them.
    """
    todo = [("", old.roots, new.roots, "")]
    seen = set[tuple[int, int, str]]()
    for path, old_types, new_types, outer in todo:  # the loop appends to the list
        for old_position, new_position in _pairs(old, old_types, new, new_types):
            before = old.shapes[old_position]
            after = new.shapes[new_position]
            if (old_position, new_position, outer) in seen or (not outer and before.version != after.version):
                continue
            seen.add((old_position, new_position, outer))

            place = f"{path}/{after.name}"
            outermost = outer or (after.name if after.version else "")
            yield place, before, after, outermost
            common = [key for key in after.parts if key in before.parts]
            todo += [(f"{place}.{key}", before.parts[key], after.parts[key], outermost) for key in common]


def _pairs(old: TypeLayout, old_types: list[int], new: TypeLayout, new_types: list[int]) -> list[tuple[int, int]]:
    """Match the types that one place allows in two layouts. Only the members of a union need the same name."""
    if len(old_types) == len(new_types) == 1:
        return [(old_types[0], new_types[0])]

    # A class of a state may move to another module, so the second key leaves the module out.
    by_name = {new.shapes[each].name.rpartition(":")[2]: each for each in new_types}
    by_name |= {new.shapes[each].name: each for each in new_types}
    names = {each: old.shapes[each].name for each in old_types}
    matches = {each: by_name.get(name, by_name.get(name.rpartition(":")[2])) for each, name in names.items()}
    return [(each, match) for each, match in matches.items() if match is not None]
