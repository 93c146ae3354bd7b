"""Simulates one cell of the table in `test_table_of_stops`, with default settings, and accounts for each message."""

import itertools
import logging
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import trio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, Entity, Every, current_workflow, job, resource
from casty_trio.errors import CastyError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation, simulate

NAMES_IN_LOG = {"sharded": "Room", "singleton": "Board", "entity": "Account", "local": "Journal", "job": "process_order"}
LOSS = re.compile("drop|lost|refused|not have arrived|unhandled")
NUMBER_OF_LOSSES = re.compile(r"(?<=\()\d+(?=\))|\d+(?= unhandled| message| tell)")
IDS = "abcdef"  # enough to have sharded actors on each of three nodes
INTERVAL = 0.2  # seconds between two messages of a steady sender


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
        unfinished: the rows that are loaded and not saved, and the running clean-ups of senders.
        early_loads: the rows that were loaded before the previous actor had saved them.
    """

    def __init__(self, cell: Cell) -> None:
        super().__init__(logging.WARNING)
        self.cell = cell
        self.is_sending = False
        self.sent_at: list[float] = []
        self.backlog: set[int] = set()
        self.handled: set[int] = set()
        self.failed: set[int] = set()
        self.cancelled: set[int] = set()
        self.rows: dict[str, list[int]] = {}
        self.unfinished: Counter[str] = Counter()
        self.early_loads: list[str] = []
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
            if NAMES_IN_LOG[self.cell.receiver] in text and LOSS.search(text):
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


class Receiver(Actor):
    """Keeps its numbers in memory, and needs a second to save them at its end."""

    def _key(self) -> str:
        return type(self).__name__

    @resource
    async def _numbers(self) -> AsyncIterator[list[int]]:
        ledger = ledgers[-1]
        key = self._key()
        if ledger.unfinished[key]:
            ledger.early_loads.append(key)
        ledger.unfinished[key] += 1
        numbers = list(ledger.rows.get(key, []))
        try:
            yield numbers
        finally:
            await trio.sleep(1)
            ledger.rows[key] = list(numbers)
            ledger.unfinished[key] -= 1

    async def add(self, number: int) -> None:
        await handle(number)
        self._numbers.append(number)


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


# --- Senders ----------------------------------------------------------------------------------------------------------


async def send(system: Any, ctx: Any = None, *, is_backlog: bool = False) -> None:
    """Send one message through a client or a node, or through the context of an actor."""
    ledger = ledgers[-1]
    if not ledger.is_sending:
        return
    number = ledger.new_message()
    is_tell = ledger.cell.how == "tell"
    if is_backlog:
        ledger.backlog.add(number)
        is_tell = ledger.cell.receiver not in ("entity", "job")

    via = ctx or system
    methods: dict[str, Callable[[], Any]] = {
        "sharded": lambda: via.proxy(Room, IDS[number % len(IDS)]).add,
        "singleton": lambda: via.proxy(Board).add,
        "entity": lambda: system.entity(Account, IDS[number % len(IDS)]).add,
        "local": lambda: ledger.journals[system.node_id].add,
        "job": lambda: system.job(process_order).start,
    }
    try:
        method = methods[ledger.cell.receiver]()
        if is_tell:
            via.tell(method, number)
        else:
            await method(number)
    except CastyError:
        ledger.failed.add(number)
    except trio.Cancelled:
        ledger.cancelled.add(number)
        raise


class Sender(Actor):
    """Runs as a local, sharded or singleton actor, and sends from the place that the cell names."""

    @resource
    async def _farewell(self) -> AsyncIterator[None]:
        ledger = ledgers[-1]
        try:
            yield
        finally:
            if ledger.cell.sender.endswith("-end"):
                ledger.unfinished["sender"] += 1
                for pause in 0, 0.3, 1.0:  # before, during and after the save of a receiver that stops with it
                    await trio.sleep(pause)
                    await self._send()
                ledger.unfinished["sender"] -= 1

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


async def start_actors(node: ClusteredActorSystem, ledger: Ledger) -> None:
    cell = ledger.cell
    node.spawn(Behaviors.sharded(Bystander))
    if cell.receiver == "sharded":
        node.spawn(Behaviors.sharded(Room))
    elif cell.receiver == "singleton":
        node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Board)))
    elif cell.receiver == "local":
        ledger.journals[node.node_id] = await node.start(Journal)
    else:
        node.serve(Account if cell.receiver == "entity" else process_order)

    if cell.sender.startswith("local"):
        await node.start(Sender)
    elif cell.sender in ("method", "sharded-end"):
        node.spawn(Behaviors.sharded(Sender))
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
            await start_actors(node, self._ledger)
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
        if sender == "sharded-end":
            await for_each(lambda key: client.proxy(Sender, key).serve(), IDS)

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
