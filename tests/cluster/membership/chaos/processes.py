"""Starts cluster members in their own processes, with optional proxies between them, and collects their reports."""

import json
import math
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import trio

from casty_trio._cli.node.event_loops import LOOPS
from tests.cluster.membership.chaos.child import HOST
from tests.helpers.fault_proxy import FaultProxy, fault_proxy

__all__ = ["ChaosError", "Processes", "Proxies", "processes"]

ROOT = Path(__file__).parents[4]
CHILD = "tests.cluster.membership.chaos.child"
PORTS = range(20_000, 32_000)
"""Below the ephemeral ports of the system, so that a port is still free when its node is restarted."""

Proxies = Mapping[tuple[str, str], FaultProxy]
"""Proxies by the names of the connecting and the accepting node."""


class ChaosError(AssertionError):
    """A cluster did not behave as expected."""


class Node:
    """One node, with all its processes.

    Attributes:
        loop: the event loop that its last process has reported.
        state: its latest view of the cluster; empty before the first one, and after its end.
        reports: the number of requested reports that it has sent.
        how: how its last process ended; empty while it runs.
        why: the reason in the process's own words.
        listening_at: the time at which it started to listen.
        stopped_at: the time at which its actors stopped.
        output: all lines that its processes have written.
        handled: the labels of the messages that its processes have reported as handled.
    """

    def __init__(self, name: str, port: int) -> None:
        self.name, self.port = name, port
        self.process: trio.Process | None = None
        self.state: dict[str, Any] = {}
        self.loop: str = ""
        self.reports: int = 0
        self.imported: bool = False
        self.listening_at: float = math.nan
        self.stopped_at: float = math.nan
        self.how: str = ""
        self.why: str = ""
        self.output: list[dict[str, Any]] = []
        self.handled: list[str] = []

    @property
    def uid(self) -> int:
        """The uid of its current start."""
        return int(self.state.get("uid", 0))

    @property
    def members(self) -> dict[str, list[Any]]:
        """Uid and status of each member in its view."""
        return dict(self.state.get("members", {}))

    def handle(self, line: dict[str, Any]) -> None:
        """Handle a line of the process."""
        self.output.append(line)
        match line["kind"]:
            case "imported":
                self.imported, self.loop = True, line["loop"]
            case "listening":
                self.listening_at = line["at"]
            case "stopped":
                self.stopped_at = line["at"]
            case "handled":
                self.handled.append(line["label"])
            case "ended":
                self.how, self.why, self.state = line["how"], line["why"], {}
            case _:
                self.state = line
                self.reports += line["kind"] == "report"


class Processes:
    """Nodes of one cluster, each in its own process; see `processes`.

    Attributes:
        nodes: by name; ``n1`` has the lowest address.
        proxies: the proxies through which nodes connect to each other; empty if they connect directly.
    """

    def __init__(self, ports: Mapping[str, int], nursery: trio.Nursery, logs: Path, module: str = CHILD) -> None:
        self.nodes: dict[str, Node] = {name: Node(name, port) for name, port in ports.items()}
        self.proxies: Proxies = {}
        self._nursery = nursery
        self._logs = logs
        self._module = module
        self._changed = trio.Event()
        self._started_at = trio.current_time()

    @property
    def all_names(self) -> list[str]:
        """The names of all nodes, including those that do not run."""
        return list(self.nodes)

    @property
    def names(self) -> list[str]:
        """The names of the running nodes."""
        return [name for name, node in self.nodes.items() if node.process is not None]

    @property
    def ended(self) -> list[str]:
        """The names of the nodes that do not run."""
        return [name for name, node in self.nodes.items() if node.process is None]

    # --- Starts and ends ----------------------------------------------------------------------------------------------

    async def start(self, name: str, seeds: Iterable[str] = (), *, go: bool = True, **options: Any) -> None:
        """Start a node on its port. Without ``go``, it imports its modules and then waits for that command.

        Without the option ``loop``, the nodes take turns: ``n1`` runs on Trio, ``n2`` on asyncio, ``n3`` on uvloop.
        """
        node = self.nodes[name]
        options.setdefault("loop", LOOPS[self.all_names.index(name) % len(LOOPS)])
        proxy_ports = {
            self.nodes[target].port: proxy.port for (source, target), proxy in self.proxies.items() if source == name
        }
        seed_nodes = [(HOST, self.nodes[seed].port) for seed in seeds]
        arguments = {"node_id": name, "port": node.port, "seeds": seed_nodes, "proxy_ports": proxy_ports, **options}
        command = [sys.executable, "-m", self._module, json.dumps(arguments)]
        node.state, node.how, node.why, node.imported = {}, "", "", False
        node.listening_at = node.stopped_at = math.nan
        with (self._logs / f"{name}.log").open("ab") as log:
            node.process = await trio.lowlevel.open_process(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, cwd=ROOT
            )
        self._nursery.start_soon(self._read_output, node, node.process)
        if go:
            await self.say(name, "go")

    async def say(self, name: str, command: str) -> None:
        """Send a command to a node, unless it has ended."""
        process = self.nodes[name].process
        if process is not None and process.stdin is not None:
            try:
                await process.stdin.send_all(command.encode() + b"\n")
            except trio.BrokenResourceError, trio.ClosedResourceError:
                return

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a node."""
        process = self.nodes[name].process
        assert process is not None, f"{name} does not run"
        process.send_signal(number)

    async def kill(self, name: str) -> None:
        """Kill a node, unless it has ended."""
        process = self.nodes[name].process
        if process is None:
            return
        process.kill()
        await process.wait()
        await self.wait(lambda: self.nodes[name].process is None, 5, f"{name} to be gone")

    async def kill_all(self) -> None:
        """Kill all running nodes."""
        for name in self.names:
            await self.kill(name)

    async def _read_output(self, node: Node, process: trio.Process) -> None:
        assert process.stdout is not None
        rest = b""
        async for chunk in process.stdout:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                node.handle(json.loads(line))
            self._notify()
        await process.wait()
        node.process, node.state = None, {}
        node.how = node.how or "killed"
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # --- Reports ------------------------------------------------------------------------------------------------------

    async def wait(self, until: Callable[[], object], within: float, what: str) -> None:
        """Wait until a condition is true.

        Raises:
            ChaosError: this took longer than ``within`` seconds.
        """
        with trio.move_on_after(within):
            while not until():
                await self._changed.wait()
            return
        raise ChaosError(f"waited {within:g} s for {what}\n{self.told()}")

    async def agreed(self, *names: str, within: float) -> float:
        """Wait until these nodes agree that exactly they are the cluster. Return the time at which the last one knew it."""
        await self.wait(lambda: self.agree(*names), within, f"{', '.join(names)} to agree")
        return max(float(self.nodes[name].state["at"]) for name in names)

    async def asked(self, *names: str, within: float = 10.0) -> dict[str, dict[str, Any]]:
        """Request a report of these nodes, and return the reports."""
        before = {name: self.nodes[name].reports for name in names}
        for name in names:
            await self.say(name, "report")
        await self.wait(lambda: all(self.nodes[name].reports > before[name] for name in names), within, "reports")
        return {name: self.nodes[name].state for name in names}

    def agree(self, *names: str) -> bool:
        """Whether exactly these nodes are members, all are up, and their converged views have the same leader."""
        states = [self.nodes[name].state for name in names]
        if not all(each.get("converged") for each in states):
            return False
        expected = {name: [self.nodes[name].uid, "up"] for name in names}
        same_leader = len({(each["leader"], each["cluster"]) for each in states}) == 1
        return same_leader and states[0]["leader"] in names and all(each["members"] == expected for each in states)

    def told(self) -> str:
        """Describe the last report and the latest log lines of each node."""
        lines = [f"after {trio.current_time() - self._started_at:.1f} s:"]
        for node in self.nodes.values():
            lines.append(f"{node.name}: {node.how or 'runs'} {node.why}, {json.dumps(node.state)}")
            log = self._logs / f"{node.name}.log"
            lines += [f"    {line}" for line in (log.read_text().splitlines() if log.exists() else [])[-12:]]
        return "\n".join(lines)

    # --- Network ------------------------------------------------------------------------------------------------------

    def cut(self, one: Sequence[str], other: Sequence[str], *, reset: bool = False) -> None:
        """Stop all traffic between two groups. With ``reset``, their connections break immediately."""
        for (source, target), proxy in self.proxies.items():
            if (source in one and target in other) or (source in other and target in one):
                proxy.hold()
                if reset:
                    proxy.reset()

    def heal(self) -> None:
        """Let traffic pass again."""
        for proxy in self.proxies.values():
            proxy.heal()


@asynccontextmanager
async def processes(count: int, *, proxied: bool = False, seed: int = 0, module: str = CHILD) -> AsyncGenerator[Processes]:
    """Provide the nodes ``n1``, ``n2``, ..., each of which runs the module. They are killed at the end of the block."""
    names = [f"n{number}" for number in range(1, count + 1)]
    async with AsyncExitStack() as stack:
        logs = Path(stack.enter_context(TemporaryDirectory(prefix="chaos")))
        ports = stack.enter_context(reserve_ports(count, Random(seed)))
        nursery = await stack.enter_async_context(trio.open_nursery())
        cluster = Processes(dict(zip(names, ports, strict=True)), nursery, logs, module)
        if proxied:
            nodes = cluster.nodes
            cluster.proxies = {
                (source, target): await stack.enter_async_context(fault_proxy(HOST, nodes[target].port))
                for source in names
                for target in names
                if source != target
            }
        try:
            yield cluster
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 10):
                await cluster.kill_all()


@contextmanager
def reserve_ports(count: int, rng: Random) -> Generator[list[int]]:
    """Yield unused TCP ports in ascending order. Tests that run at the same time get other ones, also with the same seed.

    A port is free while its node is down, so a bound UDP socket with the same number reserves it.
    """
    ports: list[int] = []
    with ExitStack() as reservations:
        while len(ports) < count:
            port = rng.choice(PORTS)
            with suppress(OSError), socket.socket() as candidate:
                reservations.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, port))
                candidate.bind((HOST, port))
                ports.append(port)
        yield sorted(ports)
