"""The values of shared sets and maps are sent and stored as frozensets and dicts."""

from collections.abc import Mapping, Set as AbstractSet
from dataclasses import make_dataclass
from pathlib import PurePosixPath
from typing import Any

import pytest

from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types.immutable_collections import MapSnapshot, SetSnapshot, Trie
from tests.wire.serialization.generated_messages import identical, round_trip
from tests.wire.serialization.stored import reloaded

NAMES: Any = SetSnapshot(Trie().updated({"ann": 1, "bob": 1}))
PATHS: Any = SetSnapshot(Trie().updated({PurePosixPath("/a"): 1}))
COUNTS = MapSnapshot(Trie().updated({"ann": 2}))
ROOMS = MapSnapshot(Trie().updated({"hall": NAMES}))


@pytest.mark.parametrize(("value", "expected"), [(NAMES, frozenset(NAMES)), (ROOMS, {"hall": frozenset(NAMES)})])
def test_snapshot_is_a_message_and_a_state(value: object, expected: object) -> None:
    assert identical(round_trip(Codec(), value), expected)
    assert identical(reloaded(value, type(expected)), expected)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (frozenset[str], NAMES),
        (frozenset[PurePosixPath], PATHS),
        (AbstractSet[str], NAMES),
        (Any, NAMES),
        (dict[str, int], COUNTS),
        (Mapping[str, Any], ROOMS),
    ],
)
def test_snapshot_is_the_value_of_a_field(annotation: Any, value: object) -> None:
    reply = make_dataclass("Reply", [("value", annotation)], eq=False)(value)
    assert round_trip(Codec(), reply).value == reloaded(reply).value == value
