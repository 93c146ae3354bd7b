"""Load and invariants for a singleton that all nodes send messages to."""

import random
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from itertools import combinations
from math import inf
from typing import TYPE_CHECKING, Any, Final

import trio

from casty_trio._actors.behaviors.behavior import Behaviors
from casty_trio._base.interfaces.context import ActorContext, Behavior
from casty_trio._base.refs.ref import ActorRef
from casty_trio._node.system import ClusteredActorSystem
from casty_trio.errors import AskError
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.sim.entities import AllHandled, HealthyStart, Item, OneInstance, Tally
from tests.sim.invariants import MessageOrder

if TYPE_CHECKING:
    from tests.helpers.fault_plans.runner import Bench

__all__ = ["OneSingleton", "SingletonComplete", "SingletonOnce", "SingletonReplies", "SingletonTraffic"]


NAME: Final = "singleton"

TIMEOUT: Final = 6.0
"""Time-out of an ask in seconds."""


class OneSingleton(OneInstance):
    """The singleton never runs twice in a cluster. Nodes that are paused, were resumed a moment ago, or are unconfirmed do
    not count. Two clusters that were founded separately may each run one.
    """

    name = "S8 one singleton"

    def poll(self) -> None:
        for one, other in combinations(self.nodes_of(NAME), 2):
            if self.conflict(one, other):
                self.fail(f"it runs the singleton, and so does {other.node}", one.node)

    def report(self) -> Mapping[str, float]:
        return {"singletons started": self.starts}


class SingletonReplies(Invariant):
    """Some time after the last fault, each node has received a reply from the singleton.

    Parameters:
        within: the maximum seconds after the last fault.
    """

    name = "S8 singleton replies"

    def __init__(self, within: float) -> None:
        self._within = within
        self._replied: dict[str, None] = {}

    def got_reply(self, node: str, asked_at: float) -> None:
        """Called when a node has received a reply."""
        if asked_at >= self.observer.healed_at and self.observer.has_not_crashed(node):
            self._replied[node] = None

    def poll(self) -> None:
        if trio.current_time() - self.observer.healed_at > self._within:
            self.at_rest()

    def at_rest(self) -> None:
        missing = [name for name in self.observer.nodes.names if name not in self._replied]
        if missing:
            self.fail(f"no reply of the singleton has come to {', '.join(missing)}")


class SingletonComplete(AllHandled):
    """Every item sent to the singleton is handled exactly once. This holds only for plans without faults."""

    name = "S8 complete"

    def report(self) -> Mapping[str, float]:
        return {"singleton told": self.sent_items}


class SingletonOnce(Invariant):
    """The singleton handles no item twice, even with faults."""

    name = "S8 once"

    def __init__(self) -> None:
        self._handled: set[tuple[int, int]] = set()

    def handled(self, item: Item, node: str) -> None:
        """Called when an item is handled on a node."""
        if (item.sender, item.number) in self._handled:
            self.fail(f"number {item.number} of sender {item.sender} is handled again", node)
        self._handled.add((item.sender, item.number))


class SingletonTraffic:
    """Load on a singleton. Create it in a setup, and let the program of each node use `on`.

    Parameters:
        bench: the bench that runs the nodes.
        rate: the average number of items that each node sends per second.
        asks: the average number of asks that each node sends per second.
        liveness: the seconds after the last fault within which the singleton must reply to each node.
        start: is notified when the singleton starts and stops.
        complete: whether every item must be handled, and in order. This holds only for plans without faults. With faults,
            a member may not reply in time when the singleton moves, and then the order of messages is not guaranteed.
    """

    def __init__(
        self,
        bench: Bench,
        *,
        rate: float = 1.0,
        asks: float = 0.5,
        liveness: float = 60.0,
        start: HealthyStart | None = None,
        complete: bool = False,
    ) -> None:
        self._bench = bench
        self._healthy_start = start or HealthyStart(inf)
        self._rate = rate
        self._asks = asks
        observer = bench.observer
        self._one_instance = observer.add(OneSingleton())
        self._once = observer.add(SingletonOnce())
        self._order = observer.add(MessageOrder()) if complete else None
        self._replies = observer.add(SingletonReplies(liveness))
        self._complete = observer.add(SingletonComplete()) if complete else None

    @asynccontextmanager
    async def on(self, system: ClusteredActorSystem, life: Life) -> AsyncGenerator[None]:
        """Generate load on a node while the block is active. Its system must be attached to the observer."""
        singleton = system.spawn(Behaviors.singleton(self._behavior(life)), NAME)
        rng = self._bench.sim.rng(f"singleton of {life.node}")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_items, life, singleton, rng)
            nursery.start_soon(self._send_asks, system, life, singleton, rng)
            yield
            nursery.cancel_scope.cancel()

    def _behavior(self, life: Life) -> Behavior[Item | Tally]:
        async def receive(ctx: ActorContext[Any], message: Item | Tally) -> None:
            if isinstance(message, Tally):
                message.reply_to.tell(life.node)
                return
            if self._one_instance.may_handle(life):
                self._once.handled(message, life.node)
                if self._order is not None:
                    self._order.handled(message.sender, NAME, message.number, life.node)
            if self._complete is not None and self._bench.observer.has_not_crashed(life.node):
                self._complete.handled(message, NAME)
            if message.number % 3 == 0:
                await trio.sleep(0.03 * (message.number % 5))

        def start(ctx: ActorContext[Any]) -> None:
            self._one_instance.actor_started(life, NAME)
            self._healthy_start.actor_started(life, NAME)

        def stop(ctx: ActorContext[Any]) -> None:
            self._one_instance.actor_stopped(life, NAME)
            self._healthy_start.actor_stopped(NAME)

        return Behaviors.with_lifecycle(Behaviors.receive(receive), pre_start=start, post_stop=stop)

    async def _send_items(self, life: Life, singleton: ActorRef[Any], rng: random.Random) -> None:
        sent_items = 0
        while self._bench.observer.healed_at == inf or self._complete is None:
            await trio.sleep(rng.expovariate(self._rate))
            sent_items += 1
            if self._complete is not None:
                self._complete.item_sent(life, NAME, sent_items)
            singleton.tell(Item(life.uid, sent_items))

    async def _send_asks(
        self, system: ClusteredActorSystem, life: Life, singleton: ActorRef[Any], rng: random.Random
    ) -> None:
        while True:
            await trio.sleep(rng.expovariate(self._asks))
            asked_at = trio.current_time()
            try:
                await system.ask(singleton, Tally, timeout=TIMEOUT)
            except AskError as error:
                self._bench.observer.note(life.node, error)
            else:
                self._replies.got_reply(life.node, asked_at)
