"""Refuses a change that does not match the type of a shared value, such as adding an item to a counter.

Nodes do not agree on kinds in advance, because a change must not wait for other nodes. So the node that makes a change
decides by its own copy. The first of these that exists owns a name:

1. the program of this node, if the value has had content of the kind that it expects;
2. the entries that nodes have written;
3. the program of this node;
4. the entries that only clients have written.

So a client cannot take a name from the nodes. If two kinds get into one name after all, for example in a split network,
both stay usable: each `View` reads only the entries of its kind.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection
from types import NoneType
from typing import Final

import msgspec

from casty_trio._base.interfaces.shared_data import Kind, ValueChange, ValueName, classes_of
from casty_trio._durable.shared_data.journal import Shape
from casty_trio._wire.serialization.stored.state_codec import stored_name
from casty_trio.errors import UsageError

MAX_USES: Final = 10_000
"""For how many shared values a node remembers the type that its program expects. The least recently used is dropped."""


class _Use(msgspec.Struct):
    """The type that the program expects of a shared value, such as a set of strings.

    ``is_established`` becomes True once the value has had content of that type.
    """

    kind: Kind
    item_types: tuple[type, ...]
    is_established: bool = False


class KindChecker:
    """Refuses changes that do not match the kind (set, counter and so on) or the item class of a shared value.

    Parameters:
        shapes: returns the types of the entries that a value has now, by key and field.
        class_named: returns the class with a wire name; None if it is not known.
    """

    def __init__(self, shapes: Callable[[str, str], Collection[Shape]], class_named: Callable[[str], type | None]) -> None:
        self._shapes = shapes
        self._class_named = class_named
        self._uses = OrderedDict[tuple[str, str], _Use]()  # the first use of each name by the program of this node

    def declare(self, name: ValueName) -> None:
        """Record the type, such as a set of strings, with which this node's program uses the value ``name``.

        If a type is already recorded for the value, it stays.
        """
        key, field, kind, item_types = name
        if field:
            self.declare(ValueName(key, "", "map"))
        self._uses.setdefault((key, field), _Use(kind, item_types))
        self._uses.move_to_end((key, field))
        if len(self._uses) > MAX_USES:
            self._uses.popitem(last=False)
        self.on_changed(key, field)

    def on_changed(self, key: str, field: str) -> None:
        """Record whether a changed value now has content of the type that this node's program expects.

        Once it has had such content, `check` compares changes with the expected type, even if other nodes write other types
        under the same name.
        """
        use = self._uses.get((key, field))
        if use is not None and not use.is_established:
            use.is_established = any(self._fits(shape, use) for shape in self._shapes(key, field))

    def on_deleted(self, key: str, field: str) -> None:
        """Free the name of a value for another kind, after the program of this node has deleted the value."""
        use = self._uses.pop((key, field), None)
        if use is not None and use.kind == "map":
            for place in [place for place in self._uses if place[0] == key]:
                del self._uses[place]

    def check(self, change: ValueChange, *, by_client: bool) -> None:
        """Check that a change has the kind and the item class of the value that it changes.

        Raises:
            UsageError: the name belongs to a value of another kind, or with items of another class.
        """
        if change.field:
            self._check(change.key, "", Shape("map", "", by_client), _Use("map", (object,)))
        if not (change.field and change.kind == "map"):  # a map removes a name of any kind
            expected = _Use(change.kind, classes_of(self._class_named(change.item_type)))
            self._check(change.key, change.field, Shape(change.kind, stored_name(change.payload), by_client), expected)

    def _check(self, key: str, field: str, new: Shape, expected: _Use) -> None:
        """Raise `UsageError` if a new entry, of the type ``new``, does not match the type of the value that it changes.

        ``expected`` is the type that the writer expects the value to have. A value may have entries of several types. The
        entries that nodes have written take precedence over those that clients have written.
        """
        use = self._uses.get((key, field))
        shapes = self._shapes(key, field)
        owners = [shape for shape in shapes if not shape.by_client]
        if use is not None and (use.is_established or not owners):
            if self._fits(new, use):
                return
            # The program itself may use a name in two ways, and so may the clients of another program.
            is_rival = new.by_client and new.kind == use.kind
            if is_rival or not any(self._fits(shape, expected) for shape in (owners if new.by_client else shapes)):
                raise _refusal(field or key, new, use.kind, use.item_types[0].__qualname__)
        elif shapes and not any(self._fits(shape, expected) for shape in owners or shapes):
            owner = min(owners or shapes)
            raise _refusal(field or key, new, owner.kind, owner.item_class)

    def _fits(self, shape: Shape, use: _Use) -> bool:
        """Whether an entry has the kind and one of the item classes that a program expects.

        An unknown class fits, because it may be a subclass that only other nodes have.
        """
        cls = self._class_named(shape.item_class) if shape.item_class else None
        is_blank = cls is None or (cls is NoneType and shape.kind == "register")
        return shape.kind == use.kind and (is_blank or (cls is not None and issubclass(cls, use.item_types)))


def _refusal(name: str, new: Shape, kind: Kind, item_class: str) -> UsageError:
    owner = f"{kind} of {item_class}" if kind == new.kind else kind
    how = "use another name, or delete() the value on a node first"
    return UsageError(f"the {new.kind} {name!r} cannot be used: the name belongs to a {owner}; {how}")
