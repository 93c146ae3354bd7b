"""A client keeps services, a pool, a group of subscribers, a singleton and entities busy, with default settings."""

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from random import Random

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ServiceKey, Topic
from casty_trio._base.settings import ASK_TIMEOUT
from casty_trio.errors import AskError

WORK_SECONDS = 0.05
LATE_SECONDS = 3.0
"""The time until a late reply. It is longer than a leave that does not wait for it."""
CALLERS = 3
"""The concurrent callers of each target. With more than one, messages are queued when a node leaves."""


@dataclass(frozen=True)
class Work:
    """A request with a unique label, such as ``pool 17``."""

    label: str
    reply_to: ActorRef[str] | None = None


@dataclass(frozen=True)
class Step:
    """A message of a service to itself: ``left`` more steps follow before the reply."""

    work: Work
    left: int


SERVICE: ServiceKey[Work] = ServiceKey("service")
POOL: ServiceKey[Work] = ServiceKey("pool")
LATE_REPLIES = ("task", "timer", "pipes")
"""The names of the services that reply after their handler has returned."""
TOPIC: Topic[Work] = Topic("work")


def spawn_actors(system: ClusteredActorSystem, record: Callable[[str], None]) -> None:
    """Spawn the actors of one node. They call ``record`` with the label of each message that they have handled."""

    def finish(message: Work) -> None:
        record(message.label)
        if message.reply_to is not None:
            message.reply_to.tell(message.label)

    async def work(ctx: ActorContext[Work], message: Work) -> None:
        await anyio.sleep(WORK_SECONDS)
        finish(message)

    async def serve(ctx: ActorContext[Work], message: Work) -> None:
        account: ActorRef[Work] = system.entity_ref("account", message.label[-1])
        await system.ask(account, partial(Work, f"booking of {message.label}"))
        await work(ctx, message)

    def entity(entity_id: str) -> Behavior[Work]:
        return Behaviors.receive(work)

    worker = Behaviors.receive(work)
    clients = system.client_receptionist()
    system.spawn(Behaviors.sharded(entity), "account")
    system.spawn(Behaviors.discoverable(Behaviors.pool(worker, 2), key=POOL), "pool")
    clients.register_service(system.spawn(Behaviors.discoverable(Behaviors.receive(serve), key=SERVICE), "service"))
    clients.register_service(system.spawn(Behaviors.singleton(worker), "singleton"))
    clients.register_subscriber(TOPIC, system.spawn(worker, "subscriber"), group="workers")
    spawn_late_services(system, finish)


def spawn_late_services(system: ClusteredActorSystem, finish: Callable[[Work], None]) -> None:
    async def finish_later(message: Work) -> None:
        await anyio.sleep(LATE_SECONDS)
        finish(message)

    def in_task(ctx: ActorContext[Work | Step], message: Work | Step) -> None:
        assert isinstance(message, Work)
        ctx.start_soon(finish_later, message)

    def by_timer(ctx: ActorContext[Work | Step], message: Work | Step) -> None:
        if isinstance(message, Step):
            finish(message.work)
        elif message.reply_to is None:  # a timer is not open work by itself, only the ask that waits for it
            finish(message)
        else:
            ctx.timers.once(message.label, LATE_SECONDS, Step(message, 0))

    def by_pipes(ctx: ActorContext[Work | Step], message: Work | Step) -> None:
        step = message if isinstance(message, Step) else Step(message, 4)
        if step.left:
            ctx.pipe_to_self(anyio.sleep(LATE_SECONDS / 4), lambda _: Step(step.work, step.left - 1))
        else:
            finish(step.work)

    for name, handler in zip(LATE_REPLIES, (in_task, by_timer, by_pipes), strict=True):
        system.spawn(Behaviors.discoverable(Behaviors.receive(handler), key=ServiceKey(name)), name)


class Load:
    """Sends tells and asks through a client, and compares them with the messages that the nodes have handled.

    Parameters:
        late_timeout: the timeout of the asks with a late reply. All other asks have the default timeout.

    Attributes:
        expected: the labels that the nodes have to record.
    """

    def __init__(self, client: ClusterClient, rng: Random, late_timeout: float = ASK_TIMEOUT) -> None:
        self.expected: set[str] = set()
        self._client = client
        self._rng = rng
        self._late_timeout = late_timeout
        self._failed_asks: list[str] = []
        self._is_stopping = False

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Send messages during the block. Its end waits for the open asks."""
        client = self._client
        targets: dict[str, Callable[[], ActorRef[Work]]] = {
            "service": partial(self._choose, SERVICE),
            "service by path": lambda: client.service_ref("/service"),
            "pool": partial(self._choose, POOL),
            **{name: partial(self._choose, ServiceKey[Work](name)) for name in LATE_REPLIES},
            "singleton": lambda: client.service_ref("/singleton"),
            "entity": lambda: client.entity_ref("account", str(self._rng.randrange(20))),
        }
        async with anyio.create_task_group() as tasks:
            for _ in range(CALLERS):
                tasks.start_soon(self._publish)
                for target, find in targets.items():
                    tasks.start_soon(self._call, target, find)
            yield
            self._is_stopping = True

    def problems(self, handled: Iterable[str]) -> list[str]:
        """Describe each failed ask, and each message that was not handled exactly once."""
        counts = Counter(handled)
        wrong = [f"{label} was handled {counts[label]} times" for label in sorted(self.expected) if counts[label] != 1]
        return self._failed_asks + wrong

    def _choose(self, key: ServiceKey[Work]) -> ActorRef[Work]:
        return self._rng.choice(self._client.lookup(key).instances).ref

    async def _call(self, target: str, find: Callable[[], ActorRef[Work]]) -> None:
        timeout = self._late_timeout if target in LATE_REPLIES else ASK_TIMEOUT
        while not self._is_stopping:
            ref = find()
            ref.tell(Work(self._next_label(target)))
            label = self._next_label(target)
            try:
                assert await self._client.ask(ref, partial(Work, label), timeout=timeout) == label
            except AskError as error:
                self._failed_asks.append(f"{label} failed: {error!r}")
                return

    async def _publish(self) -> None:
        while not self._is_stopping:
            self._client.publish(TOPIC, Work(self._next_label("group")))
            # On average, this keeps two subscribers fully busy. No reply slows a publisher down.
            await anyio.sleep(self._rng.uniform(0, CALLERS * WORK_SECONDS))

    def _next_label(self, target: str) -> str:
        label = f"{target} {len(self.expected)}"
        self.expected.add(label)
        if target.startswith("service"):
            self.expected.add(f"booking of {label}")
        return label
