"""Use of a system from other threads: it raises an error and does not affect the actors."""

from collections.abc import Callable
from functools import partial
from inspect import CORO_CLOSED, getcoroutinestate
from typing import Any

import anyio
import pytest

from casty_trio import (
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Mailbox,
    ServiceKey,
    ShardEnvelope,
)
from casty_trio.errors import UsageError
from casty_trio.events import Event
from casty_trio.stores import MemoryStore
from casty_trio.testing import wait_all_tasks_blocked
from tests.helpers.internals import actors_of, message_counts

pytestmark = pytest.mark.anyio

ERROR_TEXT = "write anyio.from_thread.run_sync"

Run = Callable[..., object]


@pytest.fixture
def run(loop_name: str) -> Run:
    """Runs an async function on a new event loop of the same kind as that of the test."""
    return partial(anyio.run, backend=loop_name)


def adding_actor(total: int = 0) -> Behavior[int | ActorRef[int]]:
    def receive(ctx: ActorContext[int | ActorRef[int]], message: int | ActorRef[int]) -> Any:
        if isinstance(message, int):
            return adding_actor(total + message)
        message.tell(total)
        return None

    return Behaviors.receive(receive)


async def tell_from_another_run(ref: ActorRef[int]) -> None:
    ref.tell(1)


@pytest.mark.parametrize("mailbox", [None, Mailbox(5)])
async def test_tell_from_another_thread_raises_an_error(run: Run, mailbox: Mailbox | None) -> None:
    """L4: the actor does not get this message, and handles all others."""
    async with ActorSystem() as system:
        ref = system.spawn(adding_actor(), mailbox=mailbox)
        for _ in range(2):
            await wait_all_tasks_blocked()
            with pytest.raises(UsageError, match=ERROR_TEXT):
                await anyio.to_thread.run_sync(ref.tell, 1)
            with pytest.raises(UsageError, match=ERROR_TEXT):
                await anyio.to_thread.run_sync(run, tell_from_another_run, ref)
            ref.tell(2)
        await anyio.to_thread.run_sync(anyio.from_thread.run_sync, ref.tell, 3)
        assert await system.ask(ref, lambda reply_to: reply_to) == 7
        counts = message_counts(system)
        assert (counts.handled, counts.queued) == (4, 0)


@pytest.mark.parametrize("mailbox", [None, Mailbox(5)])
async def test_send_from_another_run_raises_an_error(run: Run, mailbox: Mailbox | None) -> None:
    """L4: the actor does not get this message, and handles the next one."""
    async with ActorSystem() as system:
        ref = system.spawn(adding_actor(), mailbox=mailbox)
        await wait_all_tasks_blocked()
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(run, ref.send, 1)
        with anyio.fail_after(5):
            assert await system.ask(ref, lambda reply_to: reply_to) == 0


async def ask_from_another_system(ref: ActorRef[ActorRef[int]]) -> None:
    async with ActorSystem("other") as other:
        await other.ask(ref, lambda reply_to: reply_to)


@pytest.mark.parametrize("mailbox", [None, Mailbox(5)])
async def test_ask_of_a_system_in_another_thread_raises_an_error(run: Run, mailbox: Mailbox | None) -> None:
    """L5: the actor does not get the message."""
    async with ActorSystem() as system:
        ref = system.spawn(adding_actor(), mailbox=mailbox)
        await wait_all_tasks_blocked()
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(run, ask_from_another_system, ref)
        assert await system.ask(ref, lambda reply_to: reply_to) == 0
        assert message_counts(system).handled == 1


async def test_subscription_to_events_from_another_thread_raises_an_error() -> None:
    async with ActorSystem() as system:
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(partial(system.event_stream.subscribe, system.spawn(Behaviors.ignore()), Event))


async def test_subscription_to_listings_from_another_thread_raises_an_error() -> None:
    async with ActorSystem() as system:
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(system.subscribe, ServiceKey[Any]("service"))


CONTEXT_CALLS: dict[str, Callable[[ActorContext[Any], ActorRef[Any]], object]] = {
    "timer": lambda ctx, child: ctx.timers.once("timer", 1.0, "message"),
    "stash": lambda ctx, child: ctx.stash.add("message"),
    "unstash": lambda ctx, child: ctx.stash.unstash_all(),
    "watch": lambda ctx, child: ctx.watch(child),
    "stop": lambda ctx, child: ctx.stop(child),
}


@pytest.mark.parametrize("call", CONTEXT_CALLS.values(), ids=CONTEXT_CALLS)
async def test_use_of_a_context_from_another_thread_raises_an_error(
    call: Callable[[ActorContext[Any], ActorRef[Any]], object],
) -> None:
    async def receive(ctx: ActorContext[ActorRef[str]], reply_to: ActorRef[str]) -> None:
        child = ctx.spawn(adding_actor())
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(call, ctx, child)
        reply_to.tell("refused")

    async with ActorSystem() as system:
        assert await system.ask(system.spawn(Behaviors.receive(receive)), lambda reply_to: reply_to) == "refused"


async def test_pipe_from_another_thread_closes_the_coroutine() -> None:
    """Otherwise Python warns that it was never awaited."""

    async def work() -> None:
        pass

    piped = work()

    async def receive(ctx: ActorContext[ActorRef[str]], reply_to: ActorRef[str]) -> None:
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(lambda: ctx.pipe_to_self(piped, lambda _: reply_to))
        reply_to.tell(getcoroutinestate(piped))

    async with ActorSystem() as system:
        assert await system.ask(system.spawn(Behaviors.receive(receive)), lambda reply_to: reply_to) == CORO_CLOSED


async def test_passivate_from_another_thread_raises_an_error() -> None:
    async def receive(ctx: ActorContext[ActorRef[str]], reply_to: ActorRef[str]) -> None:
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(ctx.passivate)
        reply_to.tell("refused")

    def entity(entity_id: str) -> Behavior[ActorRef[str]]:
        return Behaviors.receive(receive)

    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1") as node:
        ref = node.spawn(Behaviors.sharded(entity), "entity")
        assert await node.ask(ref, lambda reply_to: ShardEnvelope("a", reply_to)) == "refused"


async def test_reply_from_another_thread_needs_from_thread() -> None:
    """L5: a direct reply raises an error in that thread, and the ask continues to wait."""
    errors = list[UsageError]()

    def work(reply_to: ActorRef[int]) -> None:
        try:
            reply_to.tell(5)
        except UsageError as error:
            errors.append(error)
        anyio.from_thread.run_sync(reply_to.tell, 6)

    async def receive(ctx: ActorContext[ActorRef[int]], reply_to: ActorRef[int]) -> None:
        await anyio.to_thread.run_sync(work, reply_to)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive))
        with anyio.fail_after(5):
            assert await system.ask(ref, lambda reply_to: reply_to) == 6
        assert [ERROR_TEXT in str(error) for error in errors] == [True]


async def test_spawn_from_another_thread_raises_an_error() -> None:
    async with ActorSystem() as system:
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(system.spawn, adding_actor(), "adder")
        system.spawn(adding_actor(), "adder")  # the name is not in use

        async def receive(ctx: ActorContext[str], message: str) -> None:
            with pytest.raises(UsageError, match=ERROR_TEXT):
                await anyio.to_thread.run_sync(ctx.spawn, adding_actor())
            ctx.spawn(adding_actor())

        system.spawn(Behaviors.receive(receive), "parent").tell("go")
        await wait_all_tasks_blocked()
    assert system.report().actors == 0


async def test_tree_from_another_thread_raises_an_error() -> None:
    async with ActorSystem() as system:
        with pytest.raises(UsageError, match=ERROR_TEXT):
            await anyio.to_thread.run_sync(system.tree)


async def test_actors_can_be_spawned_while_another_thread_counts_them() -> None:
    async with ActorSystem() as system:
        system.spawn(adding_actor(), "first")
        actors = actors_of(system)
        assert next(actors).name == "first"
        system.spawn(adding_actor(), "second")
        assert list(actors) == []


async def test_use_of_cluster_refs_from_another_thread_raises_an_error(run: Run) -> None:
    """C1: for an actor of another node, an entity, a singleton and a topic; the nodes stay connected."""
    async with (
        ClusteredActorSystem("shop", "127.0.0.1", 0, "n1") as first,
        ClusteredActorSystem("shop", "127.0.0.1", 0, "n2", seed_nodes=[first.self_node.address]) as second,
    ):
        await second.wait_for(2)
        refs = [system.spawn(Behaviors.sharded(adding_entity, num_shards=4), "adder") for system in (first, second)]
        remote = first.resolve(second.spawn(adding_actor(), "one").address)
        singleton = first.spawn(Behaviors.singleton(adding_actor()), "singleton")
        broadcast = first.spawn(Behaviors.broadcasted(adding_actor()), "broadcast")
        calls: list[Callable[[], object]] = [
            lambda: remote.tell(1),
            lambda: singleton.tell(1),
            lambda: first.pubsub.publish("numbers", 1),
            *(lambda entity=entity: refs[0].tell(ShardEnvelope(entity, 1)) for entity in "abcd"),
            lambda: run(remote.send, 1),
            lambda: run(singleton.send, 1),
            lambda: run(broadcast.send, 1),
            lambda: run(first.pubsub.publish_confirmed, "numbers", 1),
            *(lambda entity=entity: run(refs[0].send, ShardEnvelope(entity, 1)) for entity in "abcd"),
        ]
        for call in calls:
            with pytest.raises(UsageError, match=ERROR_TEXT):
                await anyio.to_thread.run_sync(call)
        with anyio.fail_after(20):
            for entity in "abcd":
                total: int = await first.ask(refs[0], lambda r, entity=entity: ShardEnvelope(entity, r), timeout=15)
                assert total == 0
        assert len(first.members) == 2


async def test_use_of_refs_to_a_client_from_another_thread_raises_an_error(run: Run) -> None:
    """C1: for the reply ref of an ask and for an actor of the client."""
    sender, receiver = anyio.create_memory_object_stream[ActorRef[int]](2)

    def collecting(entity_id: str) -> Behavior[ActorRef[int]]:
        return Behaviors.receive(lambda ctx, ref: sender.send_nowait(ref))

    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1") as node:
        node.spawn(Behaviors.sharded(collecting, num_shards=1), "collector")
        async with ClusterClient([node.self_node.address], "shop") as client, anyio.create_task_group() as nursery:
            collector: ActorRef[Any] = client.entity_ref("collector", num_shards=1)
            collector.tell(ShardEnvelope("a", client.spawn(Behaviors.ignore())))
            nursery.start_soon(client.ask, collector, lambda r: ShardEnvelope("a", r))
            with anyio.fail_after(20):
                refs = [await receiver.receive() for _ in range(2)]
            for ref in refs:
                with pytest.raises(UsageError, match=ERROR_TEXT):
                    await anyio.to_thread.run_sync(run, ref.send, 1)
            refs[1].tell(1)
    sender.close()
    receiver.close()


async def test_durable_actor_of_another_thread_cannot_send_to_an_entity(run: Run) -> None:
    """Otherwise it would keep the message in its own store, where the entity never looks."""
    errors = list[str]()

    def on_command(ctx: ActorContext[ActorRef[int]], state: int, message: ActorRef[int]) -> int:
        with pytest.raises(UsageError) as caught:
            message.tell(1)
        errors.append(str(caught.value))
        return state + 1

    async def run_other_system(entity: ActorRef[int]) -> None:
        async with ActorSystem(store=MemoryStore()) as other:
            durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="a")
            other.spawn(durable).tell(entity)
            await wait_all_tasks_blocked()

    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1") as node:
        node.spawn(Behaviors.sharded(adding_entity, num_shards=4), "adder")
        await anyio.to_thread.run_sync(run, run_other_system, node.entity_ref("adder", "a"))
    assert [ERROR_TEXT in text for text in errors] == [True]


def adding_entity(entity_id: str) -> Behavior[int | ActorRef[int]]:
    return adding_actor()
