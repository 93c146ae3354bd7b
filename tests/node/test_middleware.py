"""`@middleware` of an `Actor` and of an `Entity`."""

import functools
import secrets
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import override

import anyio
import pytest

from casty_trio import (
    Actor,
    ApplicationError,
    Behaviors,
    Carried,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    IncomingCall,
    ServiceKey,
    SyncClient,
    Workflow,
    idempotent,
    kept,
    middleware,
    reentrant,
)
from casty_trio.errors import ActorFailedError, MissingValueError, UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem

pytestmark = pytest.mark.anyio

USER = Carried("user", str)
ROOMS = ServiceKey("rooms")

events: list[object] = []


@pytest.fixture(autouse=True)
def no_events() -> None:
    events.clear()


class ForbiddenError(ApplicationError):
    pass


class OnlyAnn:
    @middleware
    async def _check(self, call: IncomingCall) -> None:
        if USER.get() != "ann":
            events.append("refused")
            raise ForbiddenError(call.method)


class Room(OnlyAnn, Actor):
    async def plain(self) -> None:
        events.append("ran")

    @reentrant(limit=1)
    async def beside(self) -> None:
        events.append("ran")
        await anyio.lowlevel.checkpoint()

    @idempotent
    async def marked(self) -> None:
        events.append("ran")

    @reentrant
    async def items(self) -> AsyncIterator[int]:
        events.append("ran")
        yield 1

    @reentrant(buffer=4)
    async def buffered(self) -> AsyncIterator[int]:
        events.append("ran")
        yield 1


class KeptRoom(Room):
    posts = kept(int)

    async def plan(self) -> None:
        for name in ("plain", "beside"):
            self.ctx.schedule(name, 1, getattr(self, name))
            self.ctx.schedule_kept(f"kept {name}", 1, getattr(self, name))


class Account(OnlyAnn, Entity[int]):
    @middleware
    async def _limit(self, call: IncomingCall) -> AsyncIterator[None]:
        yield
        if self.state > 100:
            raise ForbiddenError("too much")

    async def deposit(self, amount: int) -> int:
        self.state += amount
        return self.state

    async def plan(self) -> None:
        self.ctx.schedule("interest", 1, self.deposit, 1)


PLACES = {
    "local": lambda system: system.spawn(Behaviors.of(Room)),
    "pool": lambda system: system.spawn(Behaviors.pool(Room, 2)),
    "singleton": lambda system: system.spawn(Behaviors.singleton(Room)),
    "sharded": lambda system: system.spawn(Behaviors.sharded(Room)) and "a",
    "by key": lambda system: system.spawn(Behaviors.discoverable(Room, key=ROOMS)) and ROOMS,
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("user", "expected"), [("ann", "ran"), ("eve", "refused")])
async def test_each_call_tell_and_stream_is_checked(place, user, expected):
    """L45."""
    async with TestSystem() as system:
        room = system.proxy(Room, PLACES[place](system))
        with USER.set(user):
            for method in (room.plain, room.beside, room.marked):
                system.tell(method)
                with suppress(ForbiddenError):
                    await method()
            for method in (room.items, room.buffered):
                with suppress(ForbiddenError):
                    async with system.stream(method) as items:
                        await anext(items)
        await system.settle()
    assert events == [expected] * 8


async def test_calls_of_clients_are_checked():
    """L45."""
    secret = secrets.token_urlsafe(32)

    def blocking(address):
        with SyncClient([address], "app", secret=secret) as client, USER.set("eve"):
            with pytest.raises(ForbiddenError):
                client.proxy(Room, "a").call(Room.plain)
            with pytest.raises(ForbiddenError):
                client.entity(Account, "a").call(Account.deposit, 1)

    async with (
        ClusteredActorSystem("app", store=MemoryStore(), secret=secret) as node,
        ClusterClient([node.address], "app", secret=secret) as client,
    ):
        node.spawn(Behaviors.sharded(Room))
        node.serve(Account)
        await anyio.to_thread.run_sync(blocking, node.address)
        with USER.set("eve"), pytest.raises(ForbiddenError):
            await client.proxy(Room, "a").plain()
        with USER.set("ann"):
            assert await client.entity(Account, "a").deposit(2) == 2
    assert events == ["refused"] * 3


async def test_call_without_a_value_is_refused():
    async with TestSystem() as system:
        with pytest.raises(MissingValueError):
            await (await system.start(Room)).plain()
    assert events == []


@pytest.mark.parametrize("method", ["plain", "beside"])
async def test_stored_tell_to_a_kept_actor_is_checked(method):
    """L45."""
    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(KeptRoom))

        def forward(ctx, state: int, user: str) -> int:
            system.tell(getattr(system.proxy(KeptRoom, "a"), method))
            return state + 1

        sender = system.spawn(Behaviors.durable_state(entity_id="sender", initial_state=0, on_command=forward))
        for user in ("ann", "eve", "ann"):
            with USER.set(user):
                sender.tell(user)
        with anyio.fail_after(20):
            while len(events) < 3:  # `settle` does not wait for behaviours
                await system.settle()
    assert events == ["ran", "refused", "ran"]


async def test_timers_pass_no_middleware():
    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(KeptRoom))
        system.serve(Account)
        with USER.set("ann"):
            await system.proxy(KeptRoom, "a").plan()
            await system.entity(Account, "a").plan()
            await system.advance(1)
            assert await system.entity(Account, "a").deposit(0) == 1
    assert events == ["ran"] * 4


async def deposit(system, user, amount, key=None):
    with USER.set(user), suppress(ForbiddenError):
        return await system.entity(Account, "a", idempotency_key=key).deposit(amount)
    return "refused"


async def test_refusal_after_the_method_rolls_an_entity_back():
    async with TestSystem() as system:
        system.serve(Account)
        assert [await deposit(system, "ann", amount) for amount in (500, 5)] == ["refused", 5]


async def test_refused_caller_neither_uses_a_key_up_nor_gets_its_stored_reply():
    async with TestSystem() as system:
        system.serve(Account)
        results = [await deposit(system, user, 5, "key") for user in ("eve", "ann", "eve", "ann")]
    assert results == ["refused", 5, "refused", 5]


async def test_concurrent_calls_with_one_key_are_checked_one_by_one():
    results = {}

    async def call(system, number, user):
        results[number] = await deposit(system, user, 5, "key")

    async with TestSystem() as system:
        system.serve(Account)
        async with anyio.create_task_group() as tasks:
            for number, user in enumerate(["ann", "eve"] * 3):
                tasks.start_soon(call, system, number, user)
    assert [results[number] for number in range(6)] == [5, "refused"] * 3


class Guard(Entity[int]):
    async def admits(self) -> bool:
        self.state += 1
        return USER.get() == "ann"

    async def count(self) -> int:
        self.state += 1
        return self.state


class Document(Entity[int]):
    @middleware
    async def _ask_guard(self, call: IncomingCall) -> None:
        if not await self.ctx.entity(Guard, "door").admits():
            raise ForbiddenError

    async def edit(self) -> int:
        edits = await self.ctx.entity(Guard, "edits").count()
        if not events:
            events.append("failed")
            raise OSError
        return edits


async def test_calls_of_a_middleware_get_no_replies_of_another_caller_with_the_same_key():
    """L45. The calls of the method still take effect once."""

    async def edit(user):
        with USER.set(user):
            try:
                return await system.entity(Document, "a", idempotency_key="key").edit()
            except (ForbiddenError, ActorFailedError) as error:
                return type(error)

    async with TestSystem() as system:
        system.serve(Guard)
        system.serve(Document)
        results = [await edit(user) for user in ("eve", "ann", "eve", "ann")]
    assert results == [ForbiddenError, ActorFailedError, ForbiddenError, 1]


class Slow(Actor):
    @middleware
    async def _limit(self, call: IncomingCall) -> AsyncIterator[None]:
        await anyio.lowlevel.checkpoint()
        with anyio.move_on_after(0):
            yield

    async def quick(self) -> int:
        return 1

    async def endless(self) -> None:
        await anyio.sleep_forever()


async def test_middleware_may_await_and_limit_the_time_of_a_method():
    async with TestSystem() as system:
        slow = await system.start(Slow)
        assert await slow.quick() == 1
        with pytest.raises(ActorFailedError, match="has cancelled the call of endless"):
            await slow.endless()


class Outer(Actor):
    @middleware
    async def _outer(self, call: IncomingCall) -> AsyncIterator[None]:
        events.append((call.method, dict(call.arguments)))
        with suppress(ForbiddenError):
            yield
        events.append("after")


class Inner(Outer):
    @middleware
    async def _inner(self, call: IncomingCall) -> bool | None:
        events.append("inner")
        return False if call.method == "denied" else None

    async def post(self, text: str) -> str:
        if not text:
            raise ForbiddenError
        return text

    async def denied(self) -> None:
        events.append("ran")


async def test_middleware_of_a_base_class_is_the_outer_one():
    async with TestSystem() as system:
        assert await (await system.start(Inner)).post("hi") == "hi"
    assert events == [("post", {"text": "hi"}), "inner", "after"]


async def test_middleware_cannot_suppress_an_exception():
    async with TestSystem() as system:
        with pytest.raises(ForbiddenError):
            await (await system.start(Inner)).post("")


async def test_middleware_that_returns_false_fails_the_call():
    async with TestSystem() as system:
        with pytest.raises(ActorFailedError, match="raise an ApplicationError"):
            await (await system.start(Inner)).denied()
    assert "ran" not in events


# --- Mistakes that would switch a check off -------------------------------------------------------------------------------


def careless(function):
    async def wrapper(*args):
        return await function(*args)

    return wrapper


def careful(function):
    return functools.wraps(function)(careless(function))


BASES = pytest.mark.parametrize("base", [Actor, Entity[int]], ids=["Actor", "Entity"])


async def assert_refused(cls, advice):
    async with TestSystem() as system:
        with pytest.raises(UsageError, match=advice):
            system.spawn(Behaviors.sharded(cls)) if issubclass(cls, Actor) else system.serve(cls)


@BASES
@pytest.mark.parametrize("decorator", [careless, careful, staticmethod, classmethod, property])
async def test_decorator_above_a_middleware_is_refused(base, decorator):
    class Open(base):
        @decorator
        @middleware
        async def _check(self, call): ...

    await assert_refused(Open, "put @middleware above")


@BASES
async def test_second_middleware_with_the_same_name_is_refused(base):
    class Open(base):
        @middleware
        async def _check(self, call): ...

        @middleware
        async def _check(self, call): ...

    await assert_refused(Open, "no other member its name")


@BASES
async def test_override_without_the_decorator_is_refused(base):
    class Open(OnlyAnn, base):
        async def _check(self, call): ...

    await assert_refused(Open, "needs @middleware, too")


@BASES
async def test_middleware_with_the_name_of_an_inherited_one_is_refused(base):
    """L45."""

    class Open(OnlyAnn, base):
        @middleware
        async def _check(self, call): ...

    await assert_refused(Open, "mark it with @typing.override")


@pytest.mark.parametrize("decorators", [(middleware, override), (override, middleware)], ids=["below", "above"])
async def test_middleware_with_override_replaces_the_inherited_one(decorators):
    outer, inner = decorators

    class Open(OnlyAnn, Actor):
        @outer
        @inner
        async def _check(self, call): ...

        async def read(self) -> str:
            return "open"

    async with TestSystem() as system:
        assert await (await system.start(Open)).read() == "open"


async def test_subclass_may_name_the_inherited_middleware_again():
    @middleware
    async def shared(self, call): ...

    class Base(Actor):
        _check = shared

    class Open(Base):
        _check = shared

        async def read(self) -> str:
            return "open"

    async with TestSystem() as system:
        assert await (await system.start(Open)).read() == "open"


@BASES
async def test_unrelated_base_classes_with_one_name_for_their_middleware_are_refused(base):
    class Audit:
        @middleware
        async def _check(self, call): ...

    class Open(Audit, OnlyAnn, base): ...

    await assert_refused(Open, "rename one of them")


def test_plain_function_is_refused():
    with pytest.raises(UsageError, match="async def"):
        middleware(lambda self, call: None)


def test_workflow_with_a_middleware_is_refused():
    with pytest.raises(UsageError, match="add_middleware"):

        class Trip(OnlyAnn, Workflow[None, None]):
            async def run(self, argument: None) -> None: ...
