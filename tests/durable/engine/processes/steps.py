"""Faults of nodes and stores, which are caused one after the other while clients change entities."""

import signal
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final, Generic, Literal, TypeVar

import trio

from tests.cluster.membership.chaos.processes import Processes, processes
from tests.durable.engine.processes.child import MODULE
from tests.durable.engine.processes.clients import Clients
from tests.durable.engine.processes.transfers import TransferClients
from tests.stores.postgres import crash, pgbouncer, postgres_server, query, with_standby

__all__ = ["ENTITIES", "NODES", "Bank", "StoreName", "open_bank", "run", "run_transfers"]

NODES: Final = ("n1", "n2", "n3", "n4", "n5")
ENTITIES: Final = 20
"""Of each kind."""

FORMING: Final = 90.0
READING: Final = 60.0
FAULT_INTERVAL: Final = 20.0
SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "detector": {"heartbeat": 0.5, "pause": 1.5, "probe_timeout": 0.25},
    "cluster": {"stable_after": 1.0},
    "link": {"handshake_timeout": 3.0, "keep_alive": 1.0, "dead_after": 5.0, "gone_after": 15.0},
}

FAULTS: Final = ("kill some", "kill some", "kill all", "pause", "stop store", "crash store")
"""The last two need a server."""

StoreName = Literal["sqlite", "postgres", "pgbouncer", "standby"]
"""The last two are PostgreSQL behind PgBouncer in transaction mode, and with a synchronous standby."""


C = TypeVar("C", Clients, TransferClients)


class Bank(Generic[C]):
    """Nodes with a store, and clients; see `open_bank`.

    Attributes:
        nodes: the names of the nodes.
        clients: connected clients.
        fault_counts: how often each fault was caused.
    """

    def __init__(self, cluster: Processes, nodes: Sequence[str], store: str, servers: Sequence[Any], clients: C) -> None:
        self.nodes: Sequence[str] = nodes
        self.clients: C = clients
        self.fault_counts: Counter[str] = Counter()
        self._cluster = cluster
        self._store = store
        self._servers = list(servers)

    @property
    def loops(self) -> set[str]:
        """The event loops on which the nodes run, as they report them."""
        return {node.loop for node in self._cluster.nodes.values()}

    async def start(self, names: Sequence[str]) -> None:
        """Start nodes, and wait until all agree."""
        for name in names:
            await self._cluster.start(name, self.nodes, settings=SETTINGS, on_downed="rejoin", store=self._store)
        await self._cluster.agreed(*self.nodes, within=FORMING)

    async def cause_fault(self, rng: Random) -> None:
        """Cause a random fault, and wait until the cluster is complete again."""
        match rng.choice(FAULTS[: 6 if self._servers else 4]):
            case "kill some":
                await self.kill(rng.sample(self.nodes, rng.choice([1, 2])), rng.choice([0.0, 5.0]))
            case "kill all":
                await self.kill(self.nodes)
            case "pause":
                await self.pause(rng.choice(self.nodes), rng.choice([2.0, 12.0]))
            case fault:
                await self.restart_store(rng.choice([0.0, 3.0]), crashes=fault == "crash store")

    async def kill(self, names: Sequence[str], pause: float = 0.0) -> None:
        """Kill nodes, and start them again."""
        self.fault_counts["killed nodes"] += len(names)
        for name in names:
            await self._cluster.kill(name)
        await trio.sleep(pause)
        await self.start(names)

    async def pause(self, name: str, seconds: float) -> None:
        """Stop a node for some time. If the others have removed it, it continues with changes that it has not stored."""
        self.fault_counts["paused nodes"] += 1
        self._cluster.signal(name, signal.SIGSTOP)
        await trio.sleep(seconds)
        self._cluster.signal(name, signal.SIGCONT)
        await self._cluster.agreed(*self.nodes, within=FORMING)

    async def restart_store(self, pause: float = 0.0, *, crashes: bool = False) -> None:
        """Stop the database server, or kill it so that it has to recover, and start it again."""
        self.fault_counts["restarts of the store"] += 1
        server = self._servers[0]
        await trio.to_thread.run_sync(partial(crash, server) if crashes else server.stop)
        await trio.sleep(pause)
        await trio.to_thread.run_sync(server.ensure_postgres_running)

    async def promote_standby(self, pause: float) -> None:
        """Kill the primary. After a pause in which nodes reach only the standby, promote it."""
        self.fault_counts["promotions"] += 1
        await trio.to_thread.run_sync(crash, self._servers.pop(0))
        await trio.sleep(pause)
        await trio.to_thread.run_sync(query, self._servers[0].get_uri(), "SELECT pg_promote()")


@contextmanager
def _open_store(name: StoreName) -> Generator[tuple[str, list[Any]]]:
    """Yield the connection string or path of a new store, and its servers. The first one is the primary."""
    match name:
        case "sqlite":
            with TemporaryDirectory(prefix="bank") as folder:
                yield str(Path(folder) / "bank.db"), []
        case "postgres":
            with postgres_server(fsync=False) as server:
                yield server.get_uri(), [server]
        case "pgbouncer":
            with postgres_server(fsync=False) as server, pgbouncer(server.get_uri()) as pooled:
                yield pooled, [server]
        case "standby":
            with with_standby() as (primary, standby, both):
                yield both, [primary, standby]


@asynccontextmanager
async def open_bank(store: StoreName, clients: C, seed: int = 0, nodes: Sequence[str] = NODES) -> AsyncGenerator[Bank[C]]:
    """Start a store and the nodes, and connect the clients."""
    with _open_store(store) as (location, servers):
        async with processes(len(nodes), seed=seed, module=MODULE) as cluster:
            bank = Bank(cluster, nodes, location, servers, clients)
            await bank.start(nodes)
            async with bank.clients.connect(cluster):
                yield bank


async def run_transfers(store: StoreName, seconds: float, seed: int, report: Callable[[str], None]) -> Bank[TransferClients]:
    """Transfer money for some seconds. Every 20 seconds, kill a node or restart the database server."""
    rng = Random(seed)
    async with open_bank(store, TransferClients(seed), seed) as bank:
        end = trio.current_time() + seconds
        async with bank.clients.load():
            while trio.current_time() < end:
                next_fault = trio.current_time() + FAULT_INTERVAL
                if store != "sqlite" and rng.random() < 0.5:
                    await bank.restart_store(rng.choice([0.0, 3.0]), crashes=rng.random() < 0.5)
                else:
                    await bank.kill([rng.choice(bank.nodes)], rng.choice([0.0, 5.0]))
                report(f"{dict(bank.fault_counts)}: {bank.clients!r}")
                await trio.sleep_until(next_fault)
        await bank.clients.check(READING)
    return bank


async def run(store: StoreName, seconds: float, seed: int, report: Callable[[str], None]) -> Bank[Clients]:
    """Cause faults for some seconds, and check all deposits after each."""
    rng = Random(seed)
    async with open_bank(store, Clients(ENTITIES), seed) as bank:
        end = trio.current_time() + seconds
        while trio.current_time() < end:
            async with bank.clients.load():
                await trio.sleep(rng.uniform(0, 3))
                await bank.cause_fault(rng)
                await trio.sleep(rng.uniform(0, 3))
            await bank.clients.check(READING)
            report(f"{dict(bank.fault_counts)}: {bank.clients!r}")
    return bank
