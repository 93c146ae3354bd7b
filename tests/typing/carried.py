"""The types of `Carried` and `middleware`."""

from collections.abc import AsyncIterator
from typing import assert_type

from casty_trio import Actor, Carried, Entity, IncomingCall, middleware

USER = Carried("user", str)
ROLES = Carried("roles", list[str])


def values() -> None:
    assert_type(USER.get(), str)
    assert_type(USER.get(None), str | None)
    assert_type(ROLES.get(), list[str])
    with USER.set("ann"):
        USER.set(7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # it is no string


class Room(Actor):
    @middleware
    async def _before(self, call: IncomingCall) -> None:
        assert_type(call.method, str)

    async def post(self, text: str) -> int:
        return len(text)


class Account(Entity[int]):
    @middleware
    async def _around(self, call: IncomingCall) -> AsyncIterator[None]:
        assert_type(self.state, int)
        yield


async def methods_keep_their_types(room: Room) -> None:
    assert_type(await room.post("hi"), int)


async def allows(self: Room, call: IncomingCall) -> bool:
    return False


def blocking(self: Room, call: IncomingCall) -> None: ...


def mistakes() -> None:
    middleware(allows)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # a refusal has to raise
    middleware(blocking)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # it is not async
