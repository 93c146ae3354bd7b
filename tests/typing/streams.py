"""Reentrant methods keep their signatures, and a stream has the arguments and the items of its generator."""

from collections.abc import AsyncGenerator, AsyncIterator
from typing import assert_type

from casty_trio import Actor, ActorSystem, ClusterClient, SyncClient, reentrant


class Model(Actor):
    @reentrant(limit=8)
    async def embed(self, text: str) -> list[float]:
        async with self.ctx.stream(self.scores) as scores:
            return [assert_type(score, float) async for score in scores]

    @reentrant
    async def tokens(self, prompt: str, *, count: int = 1) -> AsyncIterator[str]:
        yield prompt * count

    @reentrant(limit=1)
    async def scores(self) -> AsyncGenerator[float]:
        yield 1.0

    @reentrant(limit=1)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType, reportUntypedFunctionDecorator] # not async
    def blocking(self) -> None: ...

    @reentrant(buffer=256)
    async def words(self, prompt: str) -> AsyncIterator[str]:
        yield prompt

    @reentrant(limit=1, buffer=256)
    async def rows(self) -> AsyncGenerator[list[int]]:
        yield [1]

    @reentrant(buffer=256)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType, reportUntypedFunctionDecorator] # no generator
    async def count(self) -> int:
        return 1


async def calls(system: ActorSystem) -> None:
    model = await system.start(Model, call_timeout=5)
    assert_type(await model.embed("dawn"), list[float])
    system.tell(model.embed, "dawn")
    await model.embed(7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string
    system.tell(model.scores)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # a generator


async def streams(system: ActorSystem, model: Model) -> None:
    async with system.stream(model.tokens, "dawn", count=2) as tokens:
        assert_type(tokens, AsyncIterator[str])
    system.stream(model.tokens, 7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string
    system.stream(model.tokens)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue] # the argument is missing
    system.stream(model.embed, "dawn")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no generator


async def buffered_streams(system: ActorSystem, model: Model) -> None:
    async with system.stream(model.words, "dawn") as words:
        assert_type(words, AsyncIterator[str])
    async with system.stream(model.rows) as rows:
        assert_type(await anext(rows), list[int])
    system.stream(model.words, 7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string


async def clients(client: ClusterClient, sync_client: SyncClient, model: Model) -> str:
    sync_client.stream(model.scores)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType] # it has no streams
    async with client.stream(model.tokens, "dawn") as tokens:
        return assert_type(await anext(tokens), str)  # the block swallows no error, so no other return is needed
