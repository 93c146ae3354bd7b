"""The error for an unknown wire name below an `Actor` class says whether the class lacks that method."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from casty_trio import Actor, Call, reentrant
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types.method_calls import PRIVATE_CALL
from casty_trio.errors import DecodeError
from tests.wire.serialization.generated_messages import read_ref


class Player(Actor):
    @dataclass(frozen=True)
    class Move:
        steps: int

    async def play(self) -> None: ...

    @reentrant
    async def follow(self) -> AsyncIterator[int]:
        yield 1


PLAYER = f"{__name__}:Player"


def error_for(name: str) -> str:
    codec = Codec()
    codec.register(Call[Player])
    with pytest.raises(DecodeError) as raised:
        codec.decode(name, b"", read_ref)
    return str(raised.value)


@pytest.mark.parametrize(
    ("name", "method"),
    [
        (f"{PLAYER}.count", "count"),
        (f"{PLAYER}.getScore", "getScore"),
        (f"{PLAYER}.scores:stream", "scores"),
        (f"{PRIVATE_CALL}{PLAYER}._tick", "_tick"),
        (f"{PLAYER}.play:stream", "play"),
        (f"{PLAYER}.follow", "follow"),
    ],
)
def test_call_from_another_version_of_the_class_names_the_method(name: str, method: str) -> None:
    error = error_for(name)
    assert f"Player.{method} does not exist here, or is a generator on one side only" in error
    assert "@message" not in error


@pytest.mark.parametrize("name", [f"{PLAYER}.Move", f"{PLAYER}.Renamed", f"{PLAYER}", f"{__name__}:Referee.count"])
def test_unregistered_class_gets_the_advice_to_register_it(name: str) -> None:
    assert "@message" in error_for(name)
