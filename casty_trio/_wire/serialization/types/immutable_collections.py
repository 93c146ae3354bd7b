"""Immutable sets and maps whose next version costs only what has changed. Programs get them as shared sets and maps.

A ``frozenset`` or ``dict`` would have to be copied for each change. Here, the versions share the unchanged parts of a hash
trie (Bagwell, "Ideal Hash Trees", 2001). A branch is a tuple of `WIDTH` nodes, and a leaf is a small dict.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Set as AbstractSet
from itertools import chain
from typing import Any, Final, NamedTuple

BITS: Final = 5
"""The number of bits of a hash that select the child of a branch."""

WIDTH: Final = 2**BITS

MAX_LEAF_SIZE: Final = 128
"""The number of keys above which a leaf is split. A change copies its whole leaf."""

ABSENT: Final = object()
"""Stands for the value of a key that does not exist."""

type _Node = dict[Any, Any] | tuple[_Node, ...]


class Trie:
    """An immutable mapping.

    Attributes:
        size: the number of keys.
    """

    def __init__(self) -> None:
        self._root: _Node = {}
        self.size: int = 0

    def get(self, key: object, default: Any = ABSENT) -> Any:
        node = self._root
        bits = hash(key)
        while isinstance(node, tuple):
            node = node[bits % WIDTH]
            bits = bits >> BITS
        return node.get(key, default)

    def __iter__(self) -> Iterator[Any]:
        return _keys(self._root)

    def updated(self, changes: dict[Any, Any]) -> Trie:
        """Return a copy with new values for some keys. The value `ABSENT` removes a key."""
        trie = Trie()
        trie._root = _updated(self._root, changes, 0)
        trie.size = self.size + sum((value is not ABSENT) - (self.get(key) is not ABSENT) for key, value in changes.items())
        return trie


def _keys(node: _Node) -> Iterator[Any]:
    return iter(node) if isinstance(node, dict) else chain.from_iterable(map(_keys, node))


def _updated(node: _Node, changes: dict[Any, Any], used_bits: int) -> _Node:
    if isinstance(node, dict):
        leaf = node | changes
        for key in (key for key, value in changes.items() if value is ABSENT):
            del leaf[key]

        # When all bits of the hash are used, the keys of a leaf have equal hashes, and no split could separate them.
        if len(leaf) <= MAX_LEAF_SIZE or used_bits >= sys.hash_info.width:
            return leaf
        children: list[_Node] = [{} for _ in range(WIDTH)]
        changes = leaf
    else:
        # Older versions share this branch, so only a copy may change.
        children = list(node)

    groups = defaultdict[int, dict[Any, Any]](dict)
    for key, value in changes.items():
        groups[(hash(key) >> used_bits) % WIDTH][key] = value
    for index, group in groups.items():
        children[index] = _updated(children[index], group, used_bits + BITS)
    return tuple(children)


class SetSnapshot[T](AbstractSet[T]):
    """An immutable set of the keys of a `Trie`. It has the operators of a ``frozenset``, and compares like one."""

    def __init__(self, trie: Trie) -> None:
        self._trie = trie

    def __contains__(self, item: object) -> bool:
        return self._trie.get(item) is not ABSENT

    def __iter__(self) -> Iterator[T]:
        return iter(self._trie)

    def __len__(self) -> int:
        return self._trie.size

    def __hash__(self) -> int:
        return hash(frozenset(self))

    def __repr__(self) -> str:
        return repr(set(self))

    def __rsub__(self, other: Any) -> Any:
        return other - frozenset(self)  # the result is a set if the left side is one

    def __ror__(self, other: Any) -> Any:
        return other | frozenset(self)

    def __rand__(self, other: Any) -> Any:
        return other & frozenset(self)

    def __rxor__(self, other: Any) -> Any:
        return other ^ frozenset(self)

    @classmethod
    def _from_iterable(cls, items: Iterable[Any], /) -> frozenset[Any]:
        return frozenset(items)


class Fresh(NamedTuple):
    """Stands for a mutable value in a `MapSnapshot`. Each reader gets a copy of its own from ``create``."""

    create: Callable[[], Any]


class MapSnapshot(Mapping[str, Any]):
    """The contents of a `Trie`, sorted by name. It is equal to a ``dict`` with the same contents."""

    def __init__(self, trie: Trie) -> None:
        self._trie = trie

    def __getitem__(self, name: str) -> Any:
        value = self._trie.get(name)
        if value is ABSENT:
            raise KeyError(name)
        return value.create() if isinstance(value, Fresh) else value

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._trie))

    def __len__(self) -> int:
        return self._trie.size

    def __repr__(self) -> str:
        return repr(dict(self))


def as_builtin(value: Any) -> Any:
    """Convert a `SetSnapshot` to a ``frozenset`` and a `MapSnapshot` to a ``dict``. Return other values unchanged."""
    cls: object = type(value)  # pyright: ignore[reportUnknownVariableType] # `cast` would cost a call
    if cls is MapSnapshot:
        return {name: as_builtin(each) for name, each in value.items()}
    return frozenset(value) if cls is SetSnapshot else value
