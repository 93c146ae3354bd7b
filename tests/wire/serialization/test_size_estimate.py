"""The estimate of the memory of a message."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import pytest

from casty_trio import ActorSystem, Behaviors
from casty_trio._wire.serialization.size_estimate import estimate_size

pytestmark = pytest.mark.anyio


@dataclass
class Plain:
    part: Any


@dataclass(slots=True)
class Slotted:
    part: Any


class Untracked(msgspec.Struct, gc=False):
    part: Any


class Named(NamedTuple):
    part: Any


HOLDERS: list[Callable[[Any], object]] = [
    Plain,
    Slotted,
    Untracked,
    Named,
    lambda part: [[part]],
    lambda part: frozenset([part]),
    lambda part: {part: 1},
    lambda part: {"key": part},
]


@pytest.mark.parametrize("hold", HOLDERS)
def test_large_part_is_found_in_any_container(hold: Callable[[Any], object]) -> None:
    assert 1_000_000 < estimate_size(hold("x" * 1_000_000)) < 1_002_000


def test_message_that_contains_itself_is_counted_once() -> None:
    circle: list[object] = []
    circle.append(circle)
    assert estimate_size(circle) < 200


async def test_system_behind_a_ref_does_not_count() -> None:
    async with ActorSystem("app") as system:
        assert estimate_size(Plain((system.spawn(Behaviors.ignore()), system.spawn, Plain))) < 1_000
