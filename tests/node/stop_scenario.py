"""Simulates one cell of the table in `test_table_of_stops`, with default settings, and accounts for each message."""

import itertools
import logging
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import trio

from casty_trio import (
    Actor,
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    Every,
    current_workflow,
    job,
    resource,
)
from casty_trio.errors import CastyError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation, simulate

NAMES_IN_LOG = {"sharded": "Room", "singleton": "Board", "entity": "Account", "local": "Journal", "job": "process_order"}
LOSS = re.compile("drop|lost|refused|not have arrived|unhandled")
NUMBER_OF_LOSSES = re.compile(r"(?<=\()\d+(?=\))|\d+(?= unhandled| message| tell)")
IDS = "abcdef"  # enough to have sharded actors on each of three nodes
SAVERS = ("sharded-saves", "other-saves")  # the receivers that stand for several ways to save; see `start_sharded_savers`
INTERVAL = 0.2  # seconds between two messages of a steady sender
BEHAVIOR_SENDERS = {"message-end": "message", "slow-message-end": "message", "post-stop-end": "post-stop"}

CallSaver = Callable[[int], Awaitable[object]]


class Cell(NamedTuple):
    stop: str
    sender: str
    how: str
    receiver: str


class Ledger(logging.Handler):
    """The messages and warnings of one simulation, and the database of its application. Each message is a number.

    Attributes:
        sent_at: the time of each message, by its number.
        backlog: the messages that were queued at the receivers just before the stop.
        failed: the messages whose senders got an error.
        cancelled: the messages whose senders were cancelled while they waited.
        rows: the saved messages of each receiver.
        unfinished: the rows that are loaded and not saved.
        early_loads: the rows that were loaded before the previous actor had saved them.
        second_saves: the rows that one actor has saved twice.
        savers: for each node, the function that calls each type of its `SAVERS`.
    """

    def __init__(self, cell: Cell) -> None:
        super().__init__(logging.WARNING)
        self.cell = cell
        self.is_sending = False
        self.is_stopping = False
        self.sent_at: list[float] = []
        self.backlog: set[int] = set()
        self.handled: set[int] = set()
        self.failed: set[int] = set()
        self.cancelled: set[int] = set()
        self.rows: dict[str, list[int]] = {}
        self.unfinished: Counter[str] = Counter()
        self.early_loads: list[str] = []
        self.second_saves: list[str] = []
        self.savers: dict[str, dict[str, CallSaver]] = {}
        self.journals: dict[str, Journal] = {}  # by the id of their node
        self.warnings: list[tuple[float, str]] = []
        self.stop_ended_at = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        self.warnings.append((trio.current_time(), record.getMessage()))

    def new_message(self) -> int:
        self.sent_at.append(trio.current_time())
        return len(self.sent_at) - 1

    def is_complete(self) -> bool:
        return len(self.handled | self.failed | self.cancelled) == len(self.sent_at)

    def saved(self) -> Counter[int]:
        return Counter(itertools.chain(*self.rows.values()))

    def raised(self) -> set[int]:
        return self.failed | (self.cancelled - self.saved().keys())

    def lost(self) -> set[int]:
        return set(range(len(self.sent_at))) - self.saved().keys() - self.raised()

    def lost_in_silence(self) -> set[int]:
        """The lost messages that no warning covers. A warning has to name the receiver, and may give a number."""
        # Old and new nodes do not excuse each other's losses, unless messages can get from the one to the other.
        are_separate = self.cell.stop == "restart" or (self.cell.stop == "all" and self.cell.sender != "client")
        boundary = self.stop_ended_at if are_separate else 0.0

        rest = self.lost()
        for time, text in self.warnings:
            if self.cell.receiver not in SAVERS and NAMES_IN_LOG[self.cell.receiver] in text and LOSS.search(text):
                covered = [number for number in sorted(rest) if (self.sent_at[number] > boundary) == (time > boundary)]
                count = NUMBER_OF_LOSSES.search(text)
                rest -= set(covered[: int(count[0])] if count else covered)
        return rest

    def outcome(self) -> str:
        """The worst outcome among the messages of the cell's sender."""
        if self.lost() - self.backlog:
            return "warns"
        return "raises" if self.raised() - self.backlog else "arrives"


ledgers: list[Ledger] = []  # the last one belongs to the running simulation


# --- Receivers --------------------------------------------------------------------------------------------------------


class Row:
    """The numbers of one actor, from its start to its end. It needs ``seconds`` to save them."""

    def __init__(self, key: str, seconds: float = 1) -> None:
        self._seconds = seconds
        self._ledger = ledgers[-1]
        self._key = key
        self._is_saved = False
        if self._ledger.unfinished[key]:
            self._ledger.early_loads.append(key)
        self._ledger.unfinished[key] += 1
        self._numbers = list(self._ledger.rows.get(key, []))

    async def add(self, number: int) -> None:
        await handle(number)
        self._numbers.append(number)

    async def save(self) -> None:
        if self._is_saved:
            self._ledger.second_saves.append(self._key)
        self._is_saved = True
        await trio.sleep(self._seconds)
        self._ledger.rows[self._key] = list(self._numbers)
        self._ledger.unfinished[self._key] -= 1


class Receiver(Actor):
    """Keeps its numbers in memory, and saves them when its resource closes."""

    def _key(self) -> str:
        return type(self).__name__

    @resource
    async def _row(self) -> AsyncIterator[Row]:
        row = Row(self._key())
        try:
            yield row
        finally:
            await row.save()

    async def add(self, number: int) -> None:
        await self._row.add(number)


class Board(Receiver):
    pass


class Room(Receiver):
    def _key(self) -> str:
        return self.ctx.id


class Journal(Receiver):
    def _key(self) -> str:
        return self.ctx.cluster.node_id


class Account(Entity[list[int]]):
    async def add(self, number: int) -> None:
        await handle(number)
        self.state.append(number)

    async def read(self) -> list[int]:
        return self.state


@job
async def process_order(number: int) -> None:
    await handle(number)
    ledgers[-1].rows[current_workflow().id] = [number]  # a job may run again, but must not exist twice


async def handle(number: int) -> None:
    ledger = ledgers[-1]
    if number in ledger.backlog:
        await trio.sleep(INTERVAL)
    ledger.handled.add(number)


# --- The other ways to save -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Add:
    number: int
    reply_to: ActorRef[None]


@dataclass(frozen=True)
class Close:
    pass


def with_clean_up(way: str, start: Callable[[], Any]) -> Behavior[Add | Close]:
    """A behaviour that gets a `Row` or a `Farewell` from ``start``, and saves in ``post_stop`` or at its stop message."""
    rows: list[Any] = []

    async def receive(ctx: object, message: Add | Close) -> Behavior[Add | Close]:
        if isinstance(message, Close):
            await rows[-1].save()
            return Behaviors.stopped()
        await rows[-1].add(message.number)
        message.reply_to.tell(None)
        return Behaviors.same()

    return Behaviors.with_lifecycle(
        Behaviors.receive(receive),
        pre_start=lambda ctx: rows.append(start()),
        post_stop=(lambda ctx: rows[-1].save()) if way == "post-stop" else None,
    )


def spawn_sharded(node: ClusteredActorSystem, way: str, name: str, start: Callable[[str], Any]) -> CallSaver:
    def factory(key: str) -> Behavior[Add | Close]:
        return with_clean_up(way, partial(start, f"{name}/{key}"))

    stop_message = None if way == "post-stop" else Close()
    node.spawn(
        Behaviors.sharded(factory, num_shards=4, stop_message=stop_message, remember_entities=way == "remembered"), name
    )
    return lambda number: node.ask(node.entity_ref(name, IDS[number % len(IDS)]), Add, number)


class Shelf(Receiver):
    def __init__(self, name: str) -> None:
        self._name = name

    def _key(self) -> str:
        return f"{self._name}/{self.ctx.id}"


class WarmWallet(Entity[int], num_shards=4):
    @resource
    async def _row(self) -> AsyncIterator[Row]:
        row = Row(f"{type(self).__name__}/{self.ctx.id}")
        try:
            yield row
        finally:
            await row.save()

    async def add(self, number: int) -> None:
        await self._row.add(number)


class ColdWallet(WarmWallet, num_shards=4):
    pass


def start_sharded_savers(node: ClusteredActorSystem) -> dict[str, CallSaver]:
    """Start two types for each way. A *cold* type gets its first call during the stop, so it may have no actor then."""

    def call_shelf(name: str, number: int) -> Awaitable[None]:
        return node.proxy(Shelf, node.entity_ref(name, IDS[number % len(IDS)])).add(number)

    def call_wallet(cls: type[WarmWallet], number: int) -> Awaitable[None]:
        return node.entity(cls, IDS[number % len(IDS)]).add(number)

    def daemon(index: int, count: int) -> Behavior[Add | Close]:
        return with_clean_up("message", partial(Row, f"daemon/{index}"))

    savers: dict[str, CallSaver] = {}
    for state, wallet in ("warm", WarmWallet), ("cold", ColdWallet):
        for way in "message", "remembered", "post-stop":
            savers[f"{state}-{way}"] = spawn_sharded(node, way, f"{state}-{way}", Row)
        node.spawn(Behaviors.sharded(Behaviors.of(Shelf, state), num_shards=4), state)
        savers[f"{state}-resource"] = partial(call_shelf, state)
        node.serve(wallet)
        savers[f"{state}-entity"] = partial(call_wallet, wallet)

    daemons = node.spawn(Behaviors.daemons(daemon, 3, stop_message=Close()), "daemon")
    savers["daemon"] = lambda number: node.ask(daemons.worker(number % 3), Add, number)
    return savers


def start_other_savers(node: ClusteredActorSystem) -> dict[str, CallSaver]:
    """Start the singletons and local actors. Their saves would delay the moves of shards, which hides races."""
    behaviors = {
        "one-message": Behaviors.singleton(with_clean_up("message", partial(Row, "one-message")), stop_message=Close()),
        "one-post-stop": Behaviors.singleton(with_clean_up("post-stop", partial(Row, "one-post-stop"))),
        "local-post-stop": with_clean_up("post-stop", partial(Row, node.node_id, 0.5)),  # within `hook_timeout`
    }
    return {name: partial(node.ask, node.spawn(behavior, name), Add) for name, behavior in behaviors.items()}


# --- Senders ----------------------------------------------------------------------------------------------------------


async def send(system: Any, ctx: Any = None, *, is_backlog: bool = False) -> None:
    """Send one message to each type of receiver, through a client or a node, or through the context of an actor."""
    ledger = ledgers[-1]
    if not ledger.is_sending:
        return
    if ledger.cell.receiver not in SAVERS:
        await send_one(partial(send_to_receiver, system, ctx, is_backlog), is_backlog)
        return

    savers = ledger.savers[system.node_id]
    names = [name for name in savers if ledger.is_stopping or not name.startswith("cold")]
    await for_each(lambda name: send_one(savers[name], is_backlog), names)


async def send_one(deliver: CallSaver, is_backlog: bool) -> None:
    ledger = ledgers[-1]
    number = ledger.new_message()
    if is_backlog:
        ledger.backlog.add(number)

    try:
        await deliver(number)
    except CastyError:
        ledger.failed.add(number)
    except trio.Cancelled:
        ledger.cancelled.add(number)
        raise


async def send_to_receiver(system: Any, ctx: Any, is_backlog: bool, number: int) -> None:
    ledger = ledgers[-1]
    is_tell = ledger.cell.receiver not in ("entity", "job") if is_backlog else ledger.cell.how == "tell"
    via = ctx or system
    methods: dict[str, Callable[[], Any]] = {
        "sharded": lambda: via.proxy(Room, IDS[number % len(IDS)]).add,
        "singleton": lambda: via.proxy(Board).add,
        "entity": lambda: system.entity(Account, IDS[number % len(IDS)]).add,
        "local": lambda: ledger.journals[system.node_id].add,
        "job": lambda: system.job(process_order).start,
    }
    method = methods[ledger.cell.receiver]()
    if is_tell:
        via.tell(method, number)
    else:
        await method(number)


async def say_farewell(send_once: Callable[[], Awaitable[None]]) -> None:
    """Send from a clean-up or a hook: before, during and after the save of a receiver that stops with the sender."""
    ledger = ledgers[-1]
    is_slow = ledger.cell.sender == "slow-message-end" and ledger.is_sending  # it outlasts the wait for stop messages
    for pause in 11 * is_slow, 0.3, 1.0:
        await trio.sleep(pause)
        await send_once()


class Farewell:
    """Takes the place of a `Row` in a behaviour that sends at its end."""

    def __init__(self, node: ClusteredActorSystem, key: str) -> None:
        self._node = node

    async def add(self, number: int) -> None:
        pass

    async def save(self) -> None:
        await say_farewell(partial(send, self._node))


class Sender(Actor):
    """Runs as a local, sharded or singleton actor, and sends from the place that the cell names."""

    @resource
    async def _farewell(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            if ledgers[-1].cell.sender.endswith("-end"):
                await say_farewell(self._send)

    async def on_start(self) -> None:
        sender = ledgers[-1].cell.sender
        if sender == "local-loop":
            self.ctx.start_soon(self._loop)
        elif sender.endswith("-timer"):
            self.ctx.schedule("tick", Every(seconds=INTERVAL), self._send)

    async def _loop(self) -> None:
        while True:
            await trio.sleep(INTERVAL)
            await self._send()

    async def serve(self) -> None:
        await trio.sleep(1.5 * INTERVAL)  # so one call is always running
        await self._send()

    async def _send(self) -> None:
        await send(self.ctx.system, self.ctx)


class Clock(Entity[int]):
    async def tick(self) -> None:
        self.ctx.schedule("tick", INTERVAL, self.tick)
        await send(self.ctx.system)


@job
async def long_job() -> None:
    for _ in range(15):
        await trio.sleep(INTERVAL)
        await send(current_workflow().system)


class Bystander(Actor):
    """An unrelated sharded type, whose save makes each stop take some time."""

    @resource
    async def _row(self) -> AsyncIterator[None]:
        ledger = ledgers[-1]
        yield
        await trio.sleep(4 if ledger.cell.stop == "overlap" and ledger.is_sending else 1)

    async def visit(self) -> None:
        pass


# --- The cluster ------------------------------------------------------------------------------------------------------


async def start_receivers(node: ClusteredActorSystem, ledger: Ledger) -> None:
    cell = ledger.cell
    node.spawn(Behaviors.sharded(Bystander))
    if cell.receiver == "sharded":
        node.spawn(Behaviors.sharded(Room))
    elif cell.receiver == "singleton":
        node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Board)))
    elif cell.receiver == "local":
        ledger.journals[node.node_id] = await node.start(Journal)
    elif cell.receiver in SAVERS:
        ledger.savers[node.node_id] = (start_other_savers if cell.receiver == "other-saves" else start_sharded_savers)(node)
    else:
        node.serve(Account if cell.receiver == "entity" else process_order)


async def start_senders(node: ClusteredActorSystem, ledger: Ledger) -> None:
    cell = ledger.cell
    if cell.sender.startswith("local"):
        await node.start(Sender)
    elif cell.sender in ("method", "sharded-timer", "sharded-end"):
        node.spawn(Behaviors.sharded(Sender))
    elif cell.sender in BEHAVIOR_SENDERS:
        spawn_sharded(node, BEHAVIOR_SENDERS[cell.sender], "farewell", partial(Farewell, node))
    elif cell.sender == "hook":
        node.on_shutdown("leave", partial(say_farewell, partial(send, node)))
    elif cell.sender.startswith("singleton"):
        node.spawn(Behaviors.singleton(Sender))
    elif cell.sender != "client":
        node.serve(long_job if cell.sender == "job" else Clock)


async def for_each(function: Callable[[str], Awaitable[object]], names: Iterable[str]) -> None:
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(function, name)


class Scenario:
    """Starts the old nodes and the senders, stops nodes, and starts new ones. Each letter is the name of a node."""

    def __init__(self, sim: Simulation, ledger: Ledger, nursery: trio.Nursery) -> None:
        self._sim = sim
        self._ledger = ledger
        self._cell = ledger.cell
        self._nursery = nursery
        self._store = MemoryStore()
        self._sigterms: dict[str, trio.Event] = {}  # of the running nodes
        self._old, self._new = ("abc", "xyz") if self._cell.stop in ("leave", "all") else ("a", "x")

    async def run(self) -> None:
        first = await self._start("a")
        client = ClusterClient(system_name="shop", store=self._store, env=self._sim.env("web"))
        async with client, trio.open_nursery() as tasks:
            await for_each(self._start, self._old[1:])  # after the client, so that its contact is a node that stops
            await first.wait_for(len(self._old))
            await self._start_sending(first, client, tasks)
            await trio.sleep(1.5)
            await self._queue_backlog(first, tasks)

            self._ledger.is_stopping = True
            await for_each(self._stop, self._old if self._cell.stop == "all" else "a")
            if self._cell.stop in ("restart", "all"):
                await trio.sleep(3)
                await for_each(self._start, self._new)
            await trio.sleep(2)
            await self._stop_sending(client)

        for sigterm in self._sigterms.values():  # the idle receivers save
            sigterm.set()

    async def _start(self, name: str) -> Any:
        return await self._nursery.start(self._run_node, name)

    async def _run_node(self, name: str, task_status: trio.TaskStatus[ClusteredActorSystem]) -> None:
        self._sigterms[name] = trio.Event()
        async with ClusteredActorSystem("shop", name, 1, name, env=self._sim.env(name), store=self._store) as node:
            if name in self._new and self._cell.stop == "all":
                await trio.sleep(3)  # it opens its database
            await start_receivers(node, self._ledger)
            await start_senders(node, self._ledger)
            task_status.started(node)
            await self._sigterms[name].wait()
        del self._sigterms[name]
        if name in self._old and self._ledger.is_sending:
            self._ledger.stop_ended_at = trio.current_time()

    async def _stop(self, name: str) -> None:
        await trio.sleep(0.2 * self._old.index(name))
        self._sigterms[name].set()
        if self._cell.stop == "overlap":
            await trio.sleep(3)
            await self._start("x")
        while name in self._sigterms:  # noqa: ASYNC110 - the time is virtual
            await trio.sleep(0.1)

    async def _start_sending(self, node: ClusteredActorSystem, client: ClusterClient, tasks: trio.Nursery) -> None:
        sender = self._cell.sender
        await for_each(lambda key: client.proxy(Bystander, key).visit(), IDS)
        if sender in ("sharded-timer", "sharded-end"):
            await for_each(lambda key: client.proxy(Sender, key).serve(), IDS)
        elif sender in BEHAVIOR_SENDERS:
            await for_each(lambda key: node.ask(node.entity_ref("farewell", key), Add, 0), IDS)

        self._ledger.is_sending = True
        if sender in ("client", "method"):
            tasks.start_soon(self._run_front_end, client, tasks)
        elif sender == "job":
            await for_each(lambda _: node.job(long_job).start(), self._old)
        elif sender == "entity-timer":
            await for_each(lambda key: node.entity(Clock, key).tick(), self._old)

    async def _run_front_end(self, client: ClusterClient, tasks: trio.Nursery) -> None:
        async def request(key: str) -> None:
            with suppress(CastyError):  # the cells of the sender "client" cover the first call
                await (send(client) if self._cell.sender == "client" else client.proxy(Sender, key).serve())

        for key in itertools.takewhile(lambda _: self._ledger.is_sending, itertools.cycle(IDS)):
            tasks.start_soon(request, key)
            await trio.sleep(INTERVAL)

    async def _queue_backlog(self, node: ClusteredActorSystem, tasks: trio.Nursery) -> None:
        """Give each receiver five slow messages."""
        receivers = len(IDS) if self._cell.receiver in ("sharded", "entity") else 1
        for _ in range(5 * receivers):
            tasks.start_soon(lambda: send(node, is_backlog=True))
        await trio.sleep(INTERVAL / 4)

    async def _stop_sending(self, client: ClusterClient) -> None:
        ledger = self._ledger
        ledger.is_sending = False
        with trio.move_on_after(15):
            while not ledger.is_complete():  # noqa: ASYNC110 - the time is virtual
                await trio.sleep(0.5)
        if self._cell.receiver == "entity":
            ledger.rows = {key: await client.entity(Account, key).read() for key in IDS}


def run_cell(cell: Cell) -> Ledger:
    ledger = Ledger(cell)

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.0005, 0.002)))
        async with trio.open_nursery() as nursery:
            await Scenario(sim, ledger, nursery).run()

    ledgers.append(ledger)
    logging.getLogger().addHandler(ledger)
    try:
        simulate(scenario, seed=0)
    finally:
        logging.getLogger().removeHandler(ledger)
        ledgers.pop()
    return ledger
