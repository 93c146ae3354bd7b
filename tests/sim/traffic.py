"""Load for all kinds of simulated clusters: asks, numbered messages and watches.

Each node runs the same actors, and addresses those of the other nodes by their paths. So the load only requires nodes
that are connected. It reports each action to the invariants before it takes place.
"""

import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import trio

from casty_trio._actors.behaviors.behavior import Behaviors
from casty_trio._base.interfaces.context import ActorContext, Behavior
from casty_trio._base.interfaces.events import Terminated
from casty_trio._base.refs.ref import ActorRef
from casty_trio._node.system import ClusteredActorSystem
from casty_trio.errors import AskError, AskTimeoutError, EncodeError, ReplyNotSentError
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.internals import node_of
from tests.sim.invariants import (
    PROMPT,
    AsksEnd,
    Conservation,
    Liveness,
    MessageCounts,
    MessageOrder,
    NoProtocolErrors,
    QueueLimits,
    WatchesEnd,
)

if TYPE_CHECKING:
    from tests.helpers.fault_plans.runner import Bench

__all__ = ["MESSAGES", "Traffic", "TrafficNote", "TrafficQuestion", "TrafficResult"]


FETCH_AFTER = 15.0
"""Seconds after the last fault at which each node asks for more bytes than the queue of a connection can hold."""

FETCH_TIMEOUT = 10.0
"""Time-out of these asks in seconds."""

TIMEOUT = 4.0
"""Time-out of other asks in seconds."""

MIN_NOTE_SIZE = 20
"""Minimum size in bytes of an encoded note without its ballast."""

TEMPORARY_EVERY = 4
"""One of this many replies contains an actor that stops by itself."""

WATCH_PROBABILITY = 0.1
"""Probability that a node watches the actor in a reply."""


@dataclass(frozen=True)
class TrafficNote:
    """A message without a reply.

    Parameters:
        stamp: the uid of the sender, the node of the recipient, and the number of the message.
        ballast: makes some messages large.
    """

    stamp: tuple[int, str, int]
    ballast: bytes = b""


@dataclass(frozen=True)
class TrafficResult:
    """The reply to a question.

    Parameters:
        number: the number of the question.
        by: an actor of the replying node. Some of these actors stop by themselves after a while.
    """

    number: int
    by: ActorRef[Any]


@dataclass(frozen=True)
class TrafficQuestion:
    """Asks for a reply after a delay.

    Parameters:
        number: the number of the question.
        delay: the seconds until the reply.
        reply_to: receives the reply.
    """

    number: int
    delay: float
    reply_to: ActorRef[TrafficResult]


@dataclass(frozen=True)
class Fetch:
    """Asks for a large reply.

    Parameters:
        number: the number of the question.
        size: the size of the reply in bytes.
        reply_to: receives the reply.
    """

    number: int
    size: int
    reply_to: ActorRef[bytes]


@dataclass(frozen=True)
class _Due:
    """Timer message: it is time to reply to a question."""

    question: TrafficQuestion


MESSAGES: tuple[type[Any], ...] = (TrafficNote, TrafficQuestion, TrafficResult, Fetch)
"""The message types of the load. Pass them to each system as ``messages=``."""


class Traffic(Invariant):
    """Load on all nodes, until the run comes to its end. Create it in a setup, and let the program of each node call `run`.

    Parameters:
        bench: the bench that runs the nodes.
        port: the port of each node. Its host has the name of the node.
        in_flight: the number of open asks on all nodes together.
        tells: the average number of messages that each node sends per second.
        liveness: the seconds after the last fault within which each node must have received a reply from each other node.

    Examples:
        >>> def setup(bench):
        ...     traffic = Traffic(bench)
        ...
        ...     async def node(env, name):
        ...         settings = {"messages": MESSAGES, "env": env, "insecure": True}
        ...         async with ClusteredActorSystem("shop", name, 25520, name, **settings) as system:
        ...             await traffic.run(system, name)
        ...
        ...     return node
    """

    def __init__(
        self, bench: Bench, *, port: int = 25_520, in_flight: int = 64, tells: float = 5.0, liveness: float = 25.0
    ) -> None:
        self._bench = bench
        self._port = port
        self._wanted = in_flight
        self._tells = tells
        self._ended = False
        self._number = 0
        observer = bench.observer
        self._order = observer.add(MessageOrder())
        self._conservation = observer.add(Conservation())
        self._asks = observer.add(AsksEnd())
        self._watches = observer.add(WatchesEnd())
        self._liveness = observer.add(Liveness(liveness))
        observer.add(MessageCounts())
        observer.add(NoProtocolErrors())
        observer.add(QueueLimits())
        observer.add(self)

    def at_rest(self) -> None:
        self._ended = True

    async def run(self, system: ClusteredActorSystem, name: str) -> None:
        """Generate load on a node until it is told to leave. Its program calls this while the system is open."""
        async with self.on(system, name):
            await self._bench.told_to_leave(name)

    @asynccontextmanager
    async def on(self, system: ClusteredActorSystem, name: str) -> AsyncGenerator[Life]:
        """Generate load on a node while the block is active."""
        life = self._bench.observer.attach(name, system)
        system.spawn(self._sink(name), "sink")
        system.spawn(self._echo(), "echo")
        others = [other for other in self._bench.names if other != name]
        node = _Node(life, system, others, self._port, self._bench.sim.rng(f"traffic of {name}"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_asks, node, nursery)
            nursery.start_soon(self._send_messages, node)
            nursery.start_soon(self._fetch_large_replies, node)
            yield life
            nursery.cancel_scope.cancel()

    # --- Actors -------------------------------------------------------------------------------------------------------

    def _sink(self, name: str) -> Behavior[TrafficNote]:
        def receive(ctx: ActorContext[TrafficNote], note: TrafficNote) -> None:
            sender, _, number = note.stamp
            self._order.handled(sender, name, number, name)
            self._conservation.handled(note.stamp, name)

        return Behaviors.receive(receive)

    def _echo(self) -> Behavior[TrafficQuestion | Fetch | _Due]:
        def receive(ctx: ActorContext[TrafficQuestion | Fetch | _Due], message: TrafficQuestion | Fetch | _Due) -> None:
            if isinstance(message, Fetch):
                self._asks.replied(_question(message))
                with suppress(EncodeError):  # the asker gets an error, too
                    message.reply_to.tell(bytes(message.size))
            elif isinstance(message, TrafficQuestion):
                self._number += 1
                ctx.timers.once(f"question {self._number}", message.delay, _Due(message))
            else:
                question, by = message.question, ctx.self
                if question.number % TEMPORARY_EVERY == 0:
                    by = ctx.spawn(self._temporary_actor(2 + 5 * question.delay))
                self._asks.replied(_question(question))
                question.reply_to.tell(TrafficResult(question.number, by))

        return Behaviors.receive(receive)

    def _temporary_actor(self, seconds: float) -> Behavior[Any]:
        """An actor that stops by itself, so that others can watch it."""

        def start(ctx: ActorContext[None]) -> Behavior[None]:
            def end(ctx: ActorContext[None], message: None) -> Behavior[None]:
                self._watches.ended(_key(ctx.self))
                return Behaviors.stopped()

            ctx.timers.once("end", seconds, None)
            return Behaviors.receive(end)

        return Behaviors.setup(start)

    def _watcher(self, life: Life, ref: ActorRef[Any]) -> Behavior[None]:
        def start(ctx: ActorContext[None]) -> Behavior[None]:
            watch = self._watches.started(life, ref.address.uid, _key(ref))
            ctx.watch(ref)

            def on_signal(ctx: ActorContext[None], signal: Terminated) -> None:
                self._watches.notified(watch, str(signal.failure))

            return Behaviors.receive(lambda ctx, message: None, on_signal=on_signal)

        return Behaviors.setup(start)

    # --- Tasks of each node -------------------------------------------------------------------------------------------

    async def _send_asks(self, node: _Node, nursery: trio.Nursery) -> None:
        """Keep this node's share of the asks open. If other nodes are down, the share is larger."""
        while not self._ended:
            share = -(-self._wanted // max(1, len(self._bench.observer.living())))
            for _ in range(share - self._asks.in_flight_of(node.life.node)):
                nursery.start_soon(self._ask, node)
            await trio.sleep(0.2)

    async def _ask(self, node: _Node) -> None:
        other, number = node.rng.choice(node.others), node.next_number()
        delay, asked_at = node.rng.uniform(0.5, 3.5), trio.current_time()
        ask = self._asks.started(node.life.node, TIMEOUT)
        reply: TrafficResult | None = None
        timed_out = False
        try:
            reply = await node.system.ask(
                node.ref(other, "echo"), lambda r: TrafficQuestion(number, delay, r), timeout=TIMEOUT
            )
        except AskError as error:
            timed_out = isinstance(error, AskTimeoutError)
            self._bench.observer.note(node.life.node, error)
        finally:
            self._asks.ended(ask, has_reply=reply is not None)
            self._asks.finished((node.life.uid, number), node.life.node, asked_at, timed_out=timed_out)
        if reply is not None:
            self._check_reply(node, other, number, asked_at, reply)

    async def _fetch_large_replies(self, node: _Node) -> None:
        """After the last fault, ask another node for more bytes than one connection can queue, and for a reply that is too
        large.
        """
        while trio.current_time() < self._bench.observer.healed_at + FETCH_AFTER:  # noqa: ASYNC110 - `healed_at` changes
            await trio.sleep(1.0)
        link, knobs = node_of(node.system).link_settings, self._bench.plan.knobs
        large = link.max_message - 100
        count = link.queue // large + 4
        if count * large / knobs.window * sum(knobs.delay) > PROMPT / 2:
            count = 0  # other replies would wait behind these for too long
        other = node.others[node.life.uid % len(node.others)]
        async with trio.open_nursery() as nursery:
            for size in (2 * large, *[large] * count):
                nursery.start_soon(self._fetch, node, other, size)

    async def _fetch(self, node: _Node, other: str, size: int) -> None:
        number, asked_at, timed_out = node.next_number(), trio.current_time(), False
        try:
            _: bytes = await node.system.ask(
                node.ref(other, "echo"), lambda r: Fetch(number, size, r), timeout=FETCH_TIMEOUT
            )
        except AskError as error:
            timed_out = isinstance(error, AskTimeoutError)
            self._asks.refused += isinstance(error, ReplyNotSentError)
            self._bench.observer.note(node.life.node, error)
        else:
            self._asks.fetched += 1
        self._asks.finished((node.life.uid, number), node.life.node, asked_at, timed_out=timed_out)

    def _check_reply(self, node: _Node, other: str, number: int, asked_at: float, reply: TrafficResult) -> None:
        if reply.number != number:
            self._asks.fail(f"ask {number} got the reply to {reply.number}", node.life.node)
        self._liveness.got_reply(node.life.node, other, asked_at)
        if node.rng.random() < WATCH_PROBABILITY:
            node.system.spawn(self._watcher(node.life, reply.by))

    async def _send_messages(self, node: _Node) -> None:
        while not self._ended:
            await trio.sleep(node.rng.expovariate(self._tells))
            if not self._ended:
                self._send_message(node)

    def _send_message(self, node: _Node) -> None:
        other = node.rng.choice(node.others)
        stamp = (node.life.uid, other, node.next_to(other))
        size = node.rng.choice((0, 0, 0, 10, 100, node.rng.randrange(4_000)))
        self._conservation.message_sent(stamp, node.life, other, size + MIN_NOTE_SIZE)
        node.ref(other, "sink").tell(TrafficNote(stamp, bytes(size)))


def _question(message: TrafficQuestion | Fetch) -> tuple[int, int]:
    """Identifies a question: the uid of the asking node, which is in the path of its reply ref, and the number."""
    return int(message.reply_to.path.split("/")[2]), message.number


def _key(ref: ActorRef[Any]) -> tuple[int, str, int]:
    """Identifies an actor on all nodes."""
    return ref.address.uid, ref.address.path, ref.address.incarnation


class _Node:
    """The state of the load for one start of a node."""

    def __init__(
        self, life: Life, system: ClusteredActorSystem, others: Sequence[str], port: int, rng: random.Random
    ) -> None:
        self.life = life
        self.system = system
        self.others = others
        self.rng = rng
        self._port = port
        self._number = 0
        self._sent = dict.fromkeys(others, 0)
        self._refs: dict[tuple[str, str], ActorRef[Any]] = {}

    def next_number(self) -> int:
        self._number += 1
        return self._number

    def next_to(self, other: str) -> int:
        self._sent[other] += 1
        return self._sent[other]

    def ref(self, other: str, actor: str) -> ActorRef[Any]:
        """The ref of an actor of another node. It remains valid when that node is restarted."""
        found = self._refs.get((other, actor))
        if found is None:
            found = self._refs[other, actor] = self.system.resolve(
                f"casty://{self.system.name}@{other}:{self._port}/{actor}"
            )
        return found
