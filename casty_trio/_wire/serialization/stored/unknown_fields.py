"""Keeps the fields of a stored state that this release does not know, such as those that a newer release has added.

Decoding drops these fields. So they are found in the stored bytes, and added to the bytes of each change. The two encodings
are compared object by object. An *object* is the plain value of a data class. Its *place* is the way to it from the state:
names of fields, keys of dicts, and positions in fixed tuples. An item of a list or set has no such name, so its known
content stands for it.

=================================================================  =============================
The object with unknown fields                                     Its unknown fields
=================================================================  =============================
has a successor of its class at its place                          go to the successor
is at another place, with the same content                         move with it
is gone, and there is no new object of its class                   are deleted with it
is gone, and a new object of its class may be the changed one      the change is refused
has a successor, but the content of one of them is at another      the change is refused
place, too, so it may have moved
=================================================================  =============================

The values that hooks of the user's converter encode are not examined: their format belongs to the hooks.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from casty_trio._base.error_text import escaped
from casty_trio._base.errors import UnknownTypeNameError
from casty_trio._wire.serialization.stored.class_notes import default_hash, join_notes, split_notes
from casty_trio._wire.serialization.stored.plain_values import (
    decode_plain,
    encode_plain,
    field_keys,
    has_shape,
    is_map,
    tag_key,
    tag_of,
)
from casty_trio._wire.serialization.stored.state_codec import StateCodec, decode_row, encode
from casty_trio._wire.serialization.types.encoding_errors import name_of
from casty_trio._wire.serialization.types.pydantic_models import EXTRA, UNSET, generic_origin, is_model
from casty_trio._wire.serialization.types.type_inspection import TypeInfo, TypeKind, declaring_class
from casty_trio._wire.serialization.types.type_names import removed_fields_of, wire_name
from casty_trio.errors import EncodeError

Place = tuple[Hashable, ...]


@dataclass(eq=False, slots=True)
class _Object:
    """One object of a data class inside a stored state, decoded as dicts and lists.

    Attributes:
        plain: a dict, or a list for a class that is encoded as an array.
        unknown: the values of the stored fields that its class lacks in this release, by their keys or positions.
        content: the values of its known fields.
    """

    cls: Any
    plain: Any
    unknown: dict[Any, Any]
    content: Hashable
    place: Place = ()


class UnknownFields:
    """Keeps the fields of a stored state that its classes lack in this release, so that no commit loses them."""

    def __init__(self, codec: StateCodec, objects: list[_Object], ignored: frozenset[tuple[Any, str]]) -> None:
        self._codec = codec
        self._objects = objects
        self._ignored = ignored

    def add_to(self, encoded: bytes) -> bytes:
        """Return ``encoded``, a new state, with the fields of the stored state added that this program's classes lack.

        Raises:
            EncodeError: it is not clear to which object a field belongs. The message names the field and the remedy.
        """
        name, version, stored = decode_row(encoded)
        notes, body = split_notes(bytes(stored))
        plain = decode_plain(body)
        successors = _ObjectFinder(self._codec, self._ignored).find(name, plain)
        for old, new in _match(self._objects, successors):
            _copy_unknown(old, new)
        return encode((name, version, msgspec.Raw(join_notes(notes, encode_plain(plain)))))


def find_unknown_fields(codec: StateCodec, stored: bytes, expected: Any = None) -> UnknownFields | None:
    """Return the unknown fields of a state that `StateCodec.decode` accepts; None if it has none.

    This visits each part of the state. Skip it if the decoded state is encoded to the same bytes again.
    """
    name, body = codec.upcast(stored, expected)
    plain = decode_plain(body)
    finder = _ObjectFinder(codec, frozenset())
    objects = finder.find(name, plain)
    classes = {each.cls: each for each in objects if each.unknown}
    if not classes:
        return None
    for cls, example in classes.items():
        codec.warn_once((cls, "unknown"), f"{_describe(example)}. It stays in the store. {_remedy(example)}")
    # This release adds its own new fields to each object that it stores, so they do not show that an object has changed.
    ignored = frozenset(finder.missing)
    return UnknownFields(codec, _ObjectFinder(codec, ignored).find(name, plain) if ignored else objects, ignored)


def describe_unknown_field(codec: StateCodec, value: object, name: str, body: bytes, defaults: Collection[bytes]) -> str:
    """Describe a field that was dropped when ``value`` was decoded from ``name`` and ``body``; "" if there is none.

    A field does not count if its value is among ``defaults``, the `ClassNotes.defaults` of the writer.
    """
    with suppress(EncodeError):
        if codec.codec.encode(value, codec.write_lasting_ref, stored=True)[1] == body:  # much faster than the search
            return ""
    for each in _ObjectFinder(codec, frozenset()).find(name, decode_plain(body)):
        each.unknown = {key: item for key, item in each.unknown.items() if default_hash(each.cls, key, item) not in defaults}
        if each.unknown:
            return f"{_describe(each)}. {_remedy(each)}"
    return ""


def check_message_fields(codec: StateCodec, message: object, stored: bytes) -> None:
    """Raise an `UnknownTypeNameError` if a field was dropped when ``message`` was decoded from ``stored``."""
    notes, _ = split_notes(bytes(decode_row(stored)[2]))
    if problem := describe_unknown_field(codec, message, *codec.upcast(stored), notes.defaults):
        raise UnknownTypeNameError(problem)


class _ObjectFinder:
    """Finds all objects of data classes in a value that was decoded as dicts and lists, guided by its type.

    Parameters:
        codec: has the registered types.
        ignored: classes with names of fields that do not count for the content of an object.

    Attributes:
        missing: the fields that some object lacks, although this release would store them.
    """

    def __init__(self, codec: StateCodec, ignored: frozenset[tuple[Any, str]]) -> None:
        self.missing: set[tuple[Any, str]] = set()
        self._codec = codec.codec
        self._ignored = ignored
        self._info = codec.codec.inspector.info
        self._objects: list[_Object] = []

    def find(self, name: str, plain: Any) -> list[_Object]:
        """Return the objects of data classes in ``plain``, the decoded body of a value with the wire name ``name``."""
        self._visit(self._codec.registry.class_named(name), plain, None)
        return self._objects

    def _visit(self, annotation: Any, plain: Any, step: Hashable) -> Hashable:
        """Collect the objects in a value, and return a hashable copy of the value without its unknown fields.

        ``step`` is the field name, key or index of the value in its parent. It is added to the place of each object.
        """
        if not isinstance(plain, dict | list | tuple):
            return plain if plain == plain else "NaN"
        first = len(self._objects)
        content = self._content(self._info(annotation), plain)
        self._add_step(self._objects[first:], step)
        return content

    def _add_step(self, objects: list[_Object], step: Hashable) -> None:
        for each in objects if step is not None else ():
            each.place = (step, *each.place)

    def _content(self, info: TypeInfo, plain: Any) -> Hashable:
        match info.kind:
            case TypeKind.DATA:
                return self._object_content(info, plain)
            case TypeKind.ITEMS:
                contents = self._items_content(info.parts[0], plain)
                return frozenset(contents) if info.cls in (set, frozenset) else tuple(contents)
            case TypeKind.ROW:
                return tuple([self._visit(part, plain[number], number) for number, part in enumerate(info.parts)])
            case TypeKind.DICT:
                pairs = plain.items() if is_map(plain) else plain
                keys = self._items_content(info.parts[0], [key for key, _ in pairs])
                items = zip(keys, (item for _, item in pairs), strict=True)
                return frozenset([(key, self._visit(info.parts[1], item, ("key", key))) for key, item in items])
            case TypeKind.OPTIONAL | TypeKind.WRAPPED:
                return self._visit(info.parts[0], plain, None)
            case TypeKind.PLAIN_UNION if self._codec.inspector.native(info.annotation):
                member = next(part for part in info.parts if has_shape(self._info(part), plain))
                return self._visit(member, plain, None)
            case TypeKind.PLAIN_UNION | TypeKind.UNION | TypeKind.OPEN:
                name, body = plain
                members = [part for part in info.parts if tag_of(self._info(part)) == name]
                return name, self._visit(members[0] if members else self._codec.registry.class_named(name), body, None)
            case _:
                return encode_plain(plain)

    def _items_content(self, annotation: Any, items: Iterable[Any]) -> list[Hashable]:
        """Record the data class objects inside ``items``, a list or set, and return a hashable copy of each item.

        ``annotation`` is the type of one item. The recorded path of an object has the content of its item instead of an
        index, so reordering the items changes no path.
        """
        found: list[tuple[Hashable, list[_Object]]] = []
        for item in items:
            first = len(self._objects)
            found.append((self._visit(annotation, item, None), self._objects[first:]))
        totals = Counter(content for content, _ in found)
        seen = Counter[Hashable]()
        for content, objects in found:
            seen[content] += 1
            # Equal items are numbered. They keep their paths as long as their count stays the same.
            self._add_step(objects, ("item", content, seen[content], totals[content]))
        return [content for content, _ in found]

    def _object_content(self, info: TypeInfo, plain: Any) -> Hashable:
        cls = generic_origin(declaring_class(info))
        values: dict[Any, Any] = dict(plain) if is_map(plain) else dict(enumerate[Any](plain))
        keys = field_keys(cls, info.fields, plain)

        content = list[Hashable]()
        for field in info.fields:
            if keys[field.name] in values:
                part = self._visit(field.annotation, values.pop(keys[field.name]), field.name)
                if field.name != UNSET and (cls, field.name) not in self._ignored:
                    content.append((field.name, part))
            elif field.name not in (EXTRA, UNSET) and not _may_omit_fields(info):
                self.missing.add((cls, field.name))

        # msgspec writes the tag of a struct beside its fields, but the tag is not an unknown field.
        if (tag := tag_key(cls)) is not None:
            values.pop(tag if is_map(plain) else 0, None)
        unknown = {key: value for key, value in values.items() if key not in removed_fields_of(cls)}
        self._objects.append(_Object(cls, plain, unknown, frozenset(content)))  # a frozenset keeps its hash
        return self._objects[-1].content


def _may_omit_fields(info: TypeInfo) -> bool:
    """Whether the encoding of a class may lack fields, as for typed dicts and structs with ``omit_defaults``."""
    return info.cls is dict or (issubclass(info.cls, msgspec.Struct) and info.cls.__struct_config__.omit_defaults)


def _match(old_objects: list[_Object], new_objects: list[_Object]) -> list[tuple[_Object, _Object]]:
    """Pair each object of the old state with the object of the new state that inherits its unknown fields.

    Objects of one class match if they have the same path in the state, or else the same known fields. Raises an
    `EncodeError` if the pairs are ambiguous.
    """
    classes = {each.cls for each in old_objects if each.unknown}
    unmatched = {(each.cls, each.place): each for each in new_objects if each.cls in classes}
    kept = list[tuple[_Object, _Object]]()
    changed = list[tuple[_Object, _Object]]()
    gone = list[_Object]()
    added = defaultdict[Hashable, list[_Object]](list)

    for old in (each for each in old_objects if each.cls in classes):
        new = unmatched.pop((old.cls, old.place), None)
        if new is None:
            gone.append(old)
        else:
            (kept if new.content == old.content else changed).append((old, new))
    for new in unmatched.values():
        added[new.cls, new.content].append(new)

    _check_not_moved(changed, gone, added)
    return [*kept, *changed, *_match_moved(gone, added)]


def _check_not_moved(
    changed: list[tuple[_Object, _Object]], gone: list[_Object], added: dict[Hashable, list[_Object]]
) -> None:
    """Raise an `EncodeError` if an object that seems changed in place may have moved instead, as in a swap.

    Its unknown fields would then be copied to the wrong object.

    ``changed`` has the old and new objects that differ at the same path in the state. ``gone`` has the old objects whose
    path has vanished, and ``added`` the objects at new paths, by class and content.
    """
    sources = _by_content([*gone, *(old for old, _ in changed)])
    for old, new in changed:
        if old.unknown and (old.cls, old.content) in added:
            raise _refusal(old)
        for source in sources.get((new.cls, new.content), ()):
            if source.unknown != old.unknown:
                raise _refusal(source if source.unknown else old)


def _match_moved(gone: list[_Object], added: dict[Hashable, list[_Object]]) -> list[tuple[_Object, _Object]]:
    """Pair the objects that have moved within the state, as ``(old, new)``, by their equal content.

    ``gone`` has the old objects whose path has vanished. ``added`` has the objects at new paths, by class and content.

    Raises an `EncodeError` if it is ambiguous which new object inherits the unknown fields of an old object. An old object
    without a match counts as deleted if all added objects of its class have a match.
    """
    pairs = list[tuple[_Object, _Object]]()
    lost = list[_Object]()
    unexplained = dict(added)

    for key, twins in _by_content(gone).items():
        successors = added.get(key, [])
        # Some of these equal objects are gone. If their unknown fields differ, nothing shows whose fields have to stay.
        if 0 < len(successors) < len(twins) and any(each.unknown != twins[0].unknown for each in twins):
            raise _refusal(next(each for each in twins if each.unknown))
        pairs += zip(twins, successors, strict=False)
        lost += twins[len(successors) :]
        unexplained[key] = successors[len(twins) :]

    # A new object without a match may be a lost object that has changed. Its unknown fields must not be dropped (W12).
    new_classes = {each.cls for objects in unexplained.values() for each in objects}
    for old in lost:
        if old.unknown and old.cls in new_classes:
            raise _refusal(old)
    return pairs


def _by_content(objects: list[_Object]) -> dict[Hashable, list[_Object]]:
    groups = defaultdict[Hashable, list[_Object]](list)
    for each in objects:
        groups[each.cls, each.content].append(each)
    return groups


def _copy_unknown(old: _Object, new: _Object) -> None:
    if not old.unknown:
        return
    if is_map(old.plain) and is_map(new.plain):
        new.plain.update(old.unknown)
        if is_model(old.cls) and (unset := [name for name in old.plain.get(UNSET, ()) if name in old.unknown]):
            new.plain[UNSET] = [*new.plain.get(UNSET, ()), *unset]
    elif not is_map(new.plain) and len(new.plain) in old.unknown:
        new.plain += old.unknown.values()
    else:
        raise _refusal(old)


def _refusal(old: _Object) -> EncodeError:
    return EncodeError(
        f"{_describe(old)}. The change is refused, because it changes or moves such an object in a list, set or dict, so "
        f"the field could be lost. {_remedy(old)}"
    )


def _describe(old: _Object) -> str:
    fields = ", ".join(f"'{escaped(key)}'" if isinstance(key, str) else f"at position {key}" for key in old.unknown)
    return f"a stored {name_of(old.cls)} has the field {fields}, which this release does not know"


def _remedy(old: _Object) -> str:
    declaration = f"@message({wire_name(old.cls)!r}, removed_fields={list(old.unknown)})"
    removal = f"put {declaration} above the class" if is_map(old.plain) else "drop it in an upcaster"
    return (
        "If a newer release has added it, finish the deploy. If you have renamed it, add an upcaster. If you have removed "
        f"it, {removal}"
    )
