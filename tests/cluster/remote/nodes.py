"""Nodes for tests of remote messages: functions that create them, their actors and their messages."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem
from casty_trio._cluster.remote.peer import Peer
from casty_trio.events import Event
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation
from tests.helpers.internals import node_of
from tests.sim.shop import NAME, PORT, Fail, Fill, GetAll, Ignore, Late, Leave, Msg, Name, Put, make_node

__all__ = ["Fail", "Fill", "GetAll", "Ignore", "Late", "Leave", "Msg", "Name", "Put"]

Ctx = ActorContext[Any]
E = TypeVar("E", bound=Event)


@dataclass(frozen=True)
class Note:
    """A numbered message. `ballast` makes it larger."""

    number: int
    sender: int = 0
    ballast: bytes = b""


@dataclass(frozen=True)
class Hand:
    """A message that carries an actor ref."""

    ref: ActorRef[Any]


@dataclass(frozen=True)
class PassOn:
    """Asks a relay to let another actor reply."""

    other: ActorRef[GetAll]
    reply_to: ActorRef[tuple[int, ...]]


Messages = Msg | Note | Hand | PassOn


@asynccontextmanager
async def running_nodes(sim: Simulation, count: int = 2, **settings: Any) -> AsyncIterator[list[ClusteredActorSystem]]:
    """Start nodes that run during the block. Node ``n`` is on the host ``node-n``."""
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(create_node(sim, number + 1, **settings)) for number in range(count)]


def create_node(sim: Simulation, number: int, **settings: Any) -> ClusteredActorSystem:
    """Create a node that has registered the messages of these tests."""
    return make_node(sim, number, messages=[Messages, str, int], **settings)


def uri(number: int, path: str) -> str:
    """The address of the actor at this path, whichever process the node has."""
    return f"casty://{NAME}@node-{number}:{PORT}{path}"


def sink(received: list[Any]) -> Behavior[Any]:
    """Append each received message to a list."""
    return Behaviors.receive(lambda ctx, message: received.append(message))


def relay() -> Behavior[Any]:
    """Forward each `PassOn` to the other actor, which replies to the asker."""

    def receive(ctx: Ctx, message: Any) -> None:
        if isinstance(message, PassOn):
            message.other.tell(GetAll(message.reply_to))

    return Behaviors.receive(receive)


def watcher(received: list[Any], *refs: ActorRef[Any]) -> Behavior[Any]:
    """Watch refs, and append each message and `Terminated` to a list. `Hand` adds a watch, `Leave` stops the actor."""

    def start(ctx: Ctx) -> Behavior[Any]:
        for ref in refs:
            ctx.watch(ref)

        def receive(ctx: Ctx, message: Any) -> Behavior[Any] | None:
            if isinstance(message, Leave):
                return Behaviors.stopped()
            if isinstance(message, Hand):
                ctx.watch(message.ref)
            else:
                received.append(message)
            return None

        return Behaviors.receive(receive, on_signal=lambda ctx, signal: received.append(signal))

    return Behaviors.setup(start)


def collect_events(node: ClusteredActorSystem, event_type: type[E]) -> list[E]:
    """Collect the published events of a type. The subscription starts when the spawned actor runs."""
    events: list[E] = []
    listen(node, event_type, sink(events))
    return events


def listen(node: ClusteredActorSystem, event_type: type[Event], behavior: Behavior[Any]) -> None:
    """Spawn an actor that subscribes to the events of a type."""

    def start(ctx: Ctx) -> Behavior[Any]:
        node.event_stream.subscribe(ctx.self, event_type)
        return behavior

    node.spawn(Behaviors.setup(start))


def peer_of(node: ClusteredActorSystem, number: int) -> Peer:
    """The `Peer` with which a node represents another node."""
    found = node_of(node).peers.known(f"node-{number}", PORT)
    assert found is not None
    return found


def quick_link(**settings: Any) -> LinkSettings:
    """Link settings with short time-outs."""
    return LinkSettings(**{"keep_alive": 0.5, "dead_after": 2.0, "gone_after": 8.0, "handshake_timeout": 1.0, **settings})


async def until(condition: Callable[[], object], within: float = 60.0) -> None:
    """Wait until a condition holds."""
    with anyio.fail_after(within):
        while not condition():  # noqa: ASYNC110 - no event announces most conditions
            await anyio.sleep(0.01)
