"""Messages, entities and helper functions of a small shop, for tests of clients, sharding and remote nodes."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import trio
from trio.lowlevel import Task, current_root_task

from casty_trio import (
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    ShardEnvelope,
)
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation, simulate
from tests.helpers.internals import message_counts

T = TypeVar("T")
Ctx = ActorContext[Any]

NAME = "shop"
SHARDS = 10
PORT = 25_520


@dataclass(frozen=True)
class Put:
    """Adds a number to the list of the entity."""

    number: int


@dataclass(frozen=True)
class Fill:
    """Adds the size of its payload to the list of the entity."""

    ballast: bytes


@dataclass(frozen=True)
class GetAll:
    """Asks for the list of the entity."""

    reply_to: ActorRef[tuple[int, ...]]


@dataclass(frozen=True)
class Name:
    """Asks for the id of the entity."""

    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Late:
    """Asks for the number back after a delay in seconds."""

    number: int
    delay: float
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Ignore:
    """Is handled without a reply."""

    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Fail:
    """Makes the entity raise an exception."""

    text: str
    reply_to: ActorRef[int] | None = None


@dataclass(frozen=True)
class Leave:
    """Makes the entity stop itself."""

    reply_to: ActorRef[int] | None = None


Msg = Put | Fill | GetAll | Name | Late | Ignore | Fail | Leave


def cart(entity_id: str) -> Behavior[Msg]:
    """An entity whose behaviour contains its list."""

    def holding(numbers: tuple[int, ...]) -> Behavior[Msg]:
        async def receive(ctx: Ctx, message: Msg) -> Behavior[Msg]:
            match message:
                case Put() | Fill():
                    return holding((*numbers, message.number if isinstance(message, Put) else len(message.ballast)))
                case GetAll(reply_to):
                    reply_to.tell(numbers)
                case Name(reply_to):
                    reply_to.tell(entity_id)
                case Late(number, delay, reply_to):
                    await trio.sleep(delay)
                    reply_to.tell(number)
                case Fail(text):
                    raise RuntimeError(text)
                case Leave():
                    return Behaviors.stopped()
            return Behaviors.same()

        return Behaviors.receive(receive)

    return holding(())


Carts = ActorRef[ShardEnvelope[Msg]]


def make_node(sim: Simulation, number: int = 1, *, port: int = PORT, **settings: Any) -> ClusteredActorSystem:
    """A node on its own simulated host, which is also its address by default."""
    name = f"node-{number}"
    host = settings.pop("host", name)
    return ClusteredActorSystem(NAME, host, port, name, bind_host=name, env=sim.env(name), insecure=True, **settings)


def make_client(sim: Simulation, number: int = 1, *, nodes: tuple[int, ...] = (1,), **settings: Any) -> ClusterClient:
    """A client on its own simulated host."""
    contacts = settings.pop("contacts", None) or [(f"node-{node}", PORT) for node in nodes]
    return ClusterClient(contacts, settings.pop("system_name", NAME), env=sim.env(f"client-{number}"), **settings)


def open_shop(node: ClusteredActorSystem) -> Carts:
    """Spawn the sharded type of the carts on a node."""
    return node.spawn(Behaviors.sharded(cart, num_shards=SHARDS), "cart")


def carts_of(client: ClusterClient) -> Carts:
    """The ref of a client to the carts."""
    return client.entity_ref("cart", num_shards=SHARDS)


def entity_request(
    entity_id: str, make: Callable[..., Any], *arguments: Any
) -> Callable[[ActorRef[Any]], ShardEnvelope[Any]]:
    """Message factory for `ask`: an envelope for an entity, whose message gets the reply ref as its last argument."""
    return lambda reply_to: ShardEnvelope(entity_id, make(*arguments, reply_to))


def request(make: Callable[..., Any], *arguments: Any) -> Callable[[ActorRef[Any]], Any]:
    """Message factory for `ask`: a message that gets the reply ref as its last argument."""
    return lambda reply_to: make(*arguments, reply_to)


def run_node_and_client(
    scenario: Callable[[Simulation, ClusteredActorSystem, ClusterClient, Carts], Awaitable[T]],
    *,
    seed: int = 1,
    node: dict[str, Any] | None = None,
    client: dict[str, Any] | None = None,
) -> T:
    """Simulate a scenario with one node and one connected client."""

    values = list[T]()

    async def run(sim: Simulation) -> None:
        async with make_node(sim, **(node or {})) as system:
            open_shop(system)
            async with make_client(sim, **(client or {})) as connected:
                values.append(await scenario(sim, system, connected, carts_of(connected)))

    simulate(run, seed)
    return values[0]


def small_link(**settings: Any) -> LinkSettings:
    """Link settings with the smallest allowed sizes."""
    return LinkSettings(**{"max_frame": 1024, "max_message": 16 * 1024, "queue": 64 * 1024, **settings})


def running_tasks() -> set[Task]:
    """All running tasks of the program. Tests compare them to find tasks that were not ended."""
    root = current_root_task()
    assert root is not None
    found, todo = set[Task](), list[Task]()
    for nursery in root.child_nurseries[-1:]:
        todo.extend(nursery.child_tasks)
    while todo:
        task = todo.pop()
        found.add(task)
        for nursery in task.child_nurseries:
            todo.extend(nursery.child_tasks)
    return found


def assert_no_message_lost(system: ActorSystem) -> None:
    """L4: every sent message is handled, a dead letter, or queued."""
    counts = message_counts(system)
    assert counts.sent == counts.handled + counts.dead + counts.queued, counts


class Host:
    """A machine whose node can be started, stopped, killed and started again."""

    def __init__(self, sim: Simulation, nursery: trio.Nursery, number: int = 1, **settings: Any) -> None:
        self.node = make_node(sim, number, **settings)
        self._sim, self._number, self._settings = sim, number, settings
        self._nursery = nursery
        self._leave = trio.Event()
        self._left = trio.Event()
        self._scope = trio.CancelScope()

    async def start(self) -> ClusteredActorSystem:
        """Start a node with the carts, and wait until it listens."""
        self.node = make_node(self._sim, self._number, **self._settings)
        await self._nursery.start(self._run)
        return self.node

    async def stop(self) -> None:
        """Let the node leave, and wait until it has."""
        self._leave.set()
        await self._left.wait()

    async def kill(self, *, silent: bool = False) -> None:
        """End the node without a goodbye: its connections are lost before it can send anything, as when its process is
        killed.

        With ``silent``, its machine loses power. Its connections are not reset, and new ones are not refused.
        """
        network, name = self._sim.network, f"node-{self._number}"
        network.take_off(name, refusing=not silent)
        self._scope.cancel()
        if not silent:
            network.put_back(name)
        await self._left.wait()

    async def _run(self, *, task_status: trio.TaskStatus[None]) -> None:
        self._leave, self._left, self._scope = trio.Event(), trio.Event(), trio.CancelScope()
        left = self._left
        try:
            with self._scope:
                async with self.node:
                    open_shop(self.node)
                    task_status.started()
                    await self._leave.wait()
        finally:
            left.set()
