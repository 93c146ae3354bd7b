"""L27: streams between processes: their items, lost connections, and bad input."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeAliasType

import anyio
import pytest

from casty_trio import (
    Actor,
    ActorRef,
    ApplicationError,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    SyncClient,
    reentrant,
)
from casty_trio._actors.objects.stream_reader import ReaderRef
from casty_trio._wire.serialization.types.method_calls import methods_of
from casty_trio.errors import ActorFailedError, AskError, AskTimeoutError, ReplyNotSentError, RequestRefusedError, UsageError
from casty_trio.testing import Simulation, simulate
from tests.actors.helpers import recorder
from tests.actors.objects.classes import Entry
from tests.actors.objects.desks import LOG, Desk, later, outcomes, read, steps
from tests.helpers.event_loops import long_on_asyncio, only_on_asyncio
from tests.node.objects.places import HOSTED, REMOTE, desk_at
from tests.node.objects.test_other_processes import client_of
from tests.node.test_planned_stop_on_both_loops import node


@pytest.mark.parametrize("place", [*HOSTED, *REMOTE])
def test_reader_sees_the_same_in_each_place(place: str) -> None:
    """L27: slow items, the order of calls, an early end, and both kinds of errors."""

    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, place) as (caller, desk):
            assert await read(caller, caller.proxy(Desk, desk.ref, call_timeout=1).count, 2, 2) == [0, 1]
            LOG.clear()
            async with caller.stream(desk.count, 9) as items, caller.stream(desk.listen):
                await desk.ordinary()
                await anext(items)
                await anyio.sleep(1)
            await anyio.sleep(0.1)
            assert steps() == ["listening", "started", "ended", "cleaned up"]
            for error, expected in ("refusal", ApplicationError), ("bug", ActorFailedError):
                async with caller.stream(desk.count, 1, 0, error) as items:
                    assert await outcomes(anext(items), later(1, anext(items))) == [0, expected]

    simulate(scenario, seed=1)


def test_lost_connection_ends_both_sides_but_not_the_actor() -> None:
    """L27."""

    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, "client") as (client, desk), client.stream(desk.count, 9) as items:
            await anext(items)
            sim.network.take_off("client")
            with anyio.fail_after(30), pytest.raises(AskError):
                await anext(items)
            await anyio.sleep(15)
            assert steps() == ["cleaned up"]

    simulate(scenario, seed=1)


def test_call_timeout_limits_the_wait_for_a_cluster_that_is_down() -> None:
    """L27."""

    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, "client") as (client, desk):
            sim.network.take_off("a")
            await anyio.sleep(30)
            with anyio.fail_after(3), pytest.raises(AskTimeoutError, match="has not started within call_timeout=2"):
                await read(client, client.proxy(Desk, desk.ref, call_timeout=2).listen)

    simulate(scenario, seed=1)


def test_handler_timeout_limits_each_step_without_the_wait_for_the_reader() -> None:
    """L27."""

    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, "sharded", handler_timeout=2) as (caller, desk):
            async with caller.stream(desk.count, 3, 1.5) as items:
                assert [await later(5, anext(items)) for _ in range(3)] == [0, 1, 2]
            with pytest.raises(ActorFailedError, match="handler_timeout=2"):
                await read(caller, desk.count, 1, 3)

    simulate(scenario, seed=1)


def test_node_cannot_read_the_stream_of_an_actor_in_a_client() -> None:

    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, "client") as (client, desk):
            own = await client.start(Desk)
            with pytest.raises(ApplicationError, match="only that client can read it"):
                await desk.read_from(own.ref)
            assert await read(client, own.count, 2) == [0, 1]

    simulate(scenario, seed=1)


@pytest.mark.parametrize("is_served_as_stream", [False, True])
def test_caller_with_another_kind_of_method_is_refused(is_served_as_stream: bool) -> None:
    """L26: a method has become a generator, or the other way round."""

    async def whole(self: object) -> str:
        return "hello"

    async def parts(self: object) -> AsyncIterator[str]:
        yield "hello"

    plain: Any = type("Bot", (Actor,), {"greet": whole, "__module__": "bots"})
    streaming: Any = type("Bot", (Actor,), {"greet": reentrant(parts), "__module__": "bots"})

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, client_of(sim) as client:
            a.client_receptionist().register_service(
                a.spawn(Behaviors.of(streaming if is_served_as_stream else plain), "bot")
            )
            bot = client.proxy(plain if is_served_as_stream else streaming, client.service_ref("/bot"))
            with pytest.raises(RequestRefusedError):
                await (bot.greet() if is_served_as_stream else read(client, bot.greet))

    simulate(scenario, seed=1)


# --- Forged calls -----------------------------------------------------------------------------------------------------


def forged(reply_to: ActorRef[Any] | None, reader: ActorRef[Any]) -> Any:
    call_class: Any = methods_of(Desk).call_class("count")
    return call_class(call_class.arguments_class(end=3), 1, 1, reply_to, reader)


@pytest.mark.parametrize("place", ["local", *REMOTE])
@pytest.mark.parametrize(("forgery", "reason"), [("actor", "has no reader"), ("number", "no stream waits for this item")])
def test_forged_reader_ends_only_its_stream(place: str, forgery: str, reason: str) -> None:
    """L27."""

    async def scenario(sim: Simulation) -> None:
        received: list[object] = []
        async with desk_at(sim, place) as (caller, desk), caller.stream(desk.count, 2) as other:
            reader = caller.spawn(recorder(received)) if forgery == "actor" else ReaderRef(caller._actor_runtime, 7)
            result: Any = await caller.ask(desk.ref, lambda reply_to: forged(reply_to, reader))
            assert reason in result.value
            assert ([item async for item in other], received) == ([0, 1], [])

    simulate(scenario, seed=1)


def test_told_call_starts_no_generator() -> None:

    async def scenario(sim: Simulation) -> None:
        async with desk_at(sim, "client") as (client, desk):
            desk.ref.tell(forged(None, ReaderRef(client._actor_runtime, 7)))
            await later(1, desk.ring())
            assert steps() == []

    simulate(scenario, seed=1)


# --- Items and their readers ------------------------------------------------------------------------------------------

Entries = TypeAliasType("Entries", AsyncIterator[Entry])
BAD_ITEMS: dict[str, Callable[[], Any]] = {"large": lambda: bytes(5_000_000), "unencodable": object, "mistyped": lambda: 7}


class Source(Desk):
    @reentrant
    async def entries(self) -> Entries:
        yield Entry(1)

    @reentrant
    async def chunks(self, last: str) -> AsyncIterator[bytes]:
        try:
            yield b"first"
            yield BAD_ITEMS[last]()
        finally:
            self.bell.set()

    @reentrant
    async def download(self) -> AsyncIterator[bytes]:
        try:
            yield b"first"
        finally:
            await asyncio.sleep(0.01)  # the libraries of asyncio close without a shield
            self.bell.set()


@asynccontextmanager
async def serve_source() -> AsyncIterator[list[tuple[str, int]]]:
    """Yield the contacts of a node with the service ``/source``."""
    async with ClusteredActorSystem("shop", "127.0.0.1") as a:
        a.client_receptionist().register_service((await a.start(Source, name="source")).ref)
        yield [a.self_node.address]


def source_of(client: ClusterClient) -> Source:
    return client.proxy(Source, client.service_ref("/source"), call_timeout=10)


@long_on_asyncio
@pytest.mark.anyio
async def test_alias_keeps_the_type_of_the_items() -> None:
    async with serve_source() as contacts, ClusterClient(contacts, "shop") as client:
        assert await read(client, source_of(client).entries) == [Entry(1)]


@pytest.mark.parametrize("place", REMOTE)
@pytest.mark.parametrize(
    ("kind", "reason"),
    [("large", "max_message"), ("unencodable", "cannot be encoded"), ("mistyped", "Expected `bytes`, got `int`")],
)
def test_item_that_cannot_be_sent_ends_only_its_stream(place: str, kind: str, reason: str) -> None:
    """L27: the other stream waits for the clean-up of the generator."""

    async def scenario(sim: Simulation) -> None:
        caller = client_of(sim) if place == "client" else node(sim, place)
        async with node(sim, "a") as a, caller:
            ref = (await a.start(Source, name="source")).ref
            a.client_receptionist().register_service(ref)
            await anyio.sleep(2)
            source = (
                source_of(caller) if isinstance(caller, ClusterClient) else caller.proxy(Source, caller.resolve(ref.address))
            )
            async with caller.stream(source.listen) as other, caller.stream(source.chunks, kind) as items:
                assert await anext(items) == b"first"
                with pytest.raises(ReplyNotSentError, match=rf"Source\.chunks has ended early.*{reason}"):
                    await anext(items)
                assert [item async for item in other] == [0]

    simulate(scenario, seed=1)


@pytest.mark.anyio
@only_on_asyncio
async def test_generator_may_await_in_its_clean_up_after_a_lost_reader_on_asyncio() -> None:
    """L27: the client closes before the block of its stream ends."""
    async with serve_source() as contacts, AsyncExitStack() as block:
        async with ClusterClient(contacts, "shop") as lost:
            await anext(await block.enter_async_context(lost.stream(source_of(lost).download)))
        async with ClusterClient(contacts, "shop") as client:
            await source_of(client).wait()
        with pytest.raises(AskError):
            await block.aclose()


@pytest.mark.anyio
async def test_sync_client_reads_a_stream_only_with_run() -> None:
    def use(client: Any) -> None:
        with client:
            with pytest.raises(UsageError, match=r"client\.run"):
                client.stream(Source.count, 2)
            with pytest.raises(UsageError, match=r"client\.run"):
                client.proxy(Source, client.service_ref("/source")).call(Source.count, 2)
            assert client.run(lambda inner: read(inner, source_of(inner).count, 2)) == [0, 1]

    async with serve_source() as contacts:
        await anyio.to_thread.run_sync(use, SyncClient(contacts, "shop"))
