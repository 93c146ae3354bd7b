"""Compares the values that a scenario has returned in several runs.

A value is split into named parts, and a part into items. Items are compared as strings, because an old and a new version of
a program may have classes of their own. Their order does not count, because concurrent steps may end in any order.
"""

import dataclasses
import reprlib
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence, Set
from types import MemberDescriptorType
from typing import Final, cast

type Observation = dict[str, Counter[str]]
"""A snapshot of a scenario's result. Maps the name of each element of the result to the counts of its items."""

MAX_TEXT_LENGTH: Final = 400
"""Maximum number of characters that an error message shows for one element of a scenario's result."""


def observe(value: object) -> Observation:
    """Take a snapshot of ``value``, the result of a scenario, to compare it with the results of other runs.

    The snapshot has one entry for each element of a tuple or dict. The entry counts how often each item occurs in that
    element, so the order of the items is ignored.
    """
    if isinstance(value, tuple):
        parts = {f"returned[{place}]": each for place, each in enumerate(cast("tuple[object, ...]", value))}
    elif isinstance(value, Mapping):
        parts = {f"returned[{key!r}]": each for key, each in cast("Mapping[object, object]", value).items()}
    else:
        parts = {"the returned value": value}
    return {name: Counter([_text(part)] if (items := _items(part)) is None else items) for name, part in parts.items()}


def differences(found: Observation, expected: Sequence[Observation]) -> list[str]:
    """Return a line for each element of a scenario's result, ``found``, that differs from the results in ``expected``.

    The count of an item is accepted if it lies between the lowest and the highest count of that item in ``expected``.
    """
    lines: list[str] = []
    for name in dict.fromkeys(name for each in (found, *expected) for name in each):
        part = found.get(name, Counter())
        allowed = [each.get(name, Counter()) for each in expected]
        counts = {item: [each[item] for each in allowed] for some in (part, *allowed) for item in some}
        if not all(min(numbers) <= part[item] <= max(numbers) for item, numbers in counts.items()):
            lines.append(_describe_difference(name, part, allowed))
    return lines


def mixtures(found: Observation, expected: Sequence[Observation]) -> list[str]:
    """Return a line for each element of ``found`` that has more items than in all results in ``expected``, or fewer."""
    lines: list[str] = []
    for name, part in found.items():
        allowed = [each.get(name, Counter()) for each in expected]
        totals = [each.total() for each in allowed]
        if not min(totals) <= part.total() <= max(totals):
            lines.append(_describe_difference(name, part, allowed))
    if not lines:  # the scenario may return the dict of a fake itself, so that each effect is an element
        sizes = [len(each) for each in expected]
        if not min(sizes) <= len(found) <= max(sizes):
            lines.append(
                _describe_difference("the result", Counter(found.keys()), [Counter(each.keys()) for each in expected])
            )
    return lines


def _describe_difference(name: str, part: Counter[str], allowed: Sequence[Counter[str]]) -> str:
    return f"{name} has {_show(part)} instead of {' or '.join(dict.fromkeys(map(_show, allowed)))}"


def _items(value: object) -> list[str] | None:
    """Return the items of a collection as strings; None for other values."""
    if isinstance(value, Mapping):
        return [f"{key!r}: {_text(each)}" for key, each in cast("Mapping[object, object]", value).items()]
    if isinstance(value, list | Set | deque):
        return [_text(each) for each in cast("Collection[object]", value)]
    return None


@reprlib.recursive_repr()
def _text(value: object) -> str:
    cls = type(value)
    if (items := _items(value)) is not None:
        return f"[{', '.join(sorted(items))}]"
    if cls is tuple:
        return f"({', '.join(map(_text, cast('tuple[object, ...]', value)))})"
    if dataclasses.is_dataclass(cls):
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(cls) if field.compare}
    elif cls.__repr__ is object.__repr__:  # it would show the address in memory
        fields = _attributes(value)
    else:
        return repr(value)
    return f"{cls.__name__}({', '.join(f'{name}={_text(each)}' for name, each in fields.items())})"


def _attributes(value: object) -> dict[str, object]:
    """Return the attributes in the slots and the ``__dict__`` of an object."""
    classes = [vars(cls) for cls in type(value).__mro__ if "__slots__" in vars(cls)]
    slots = [name for members in classes for name, each in members.items() if isinstance(each, MemberDescriptorType)]
    return {**{name: getattr(value, name) for name in slots if hasattr(value, name)}, **getattr(value, "__dict__", {})}


def _show(part: Counter[str]) -> str:
    text = ", ".join(item if number == 1 else f"{item} ({number} times)" for item, number in part.items()) or "nothing"
    return text if len(text) <= MAX_TEXT_LENGTH else f"{text[:MAX_TEXT_LENGTH]}..."
