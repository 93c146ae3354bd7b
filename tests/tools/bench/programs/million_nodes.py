"""The nodes of `million`: the code that runs in them, and their processes. Each node writes its status into a file."""

import itertools
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import anyio
import msgspec

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio.events import MemberDowned, MemberEvent
from tests.helpers.shared_resources import reserve_port
from tests.tools.bench.programs.measuring import LOOP_VARIABLE, Period, record_full_collections, resident_kib

SYSTEM = "million"
HOST = "127.0.0.1"
ROOT = Path(__file__).parents[4]
INSTANCES = itertools.count(1)


class Status(msgspec.Struct):
    written_at: float = 0
    running: int = 0
    shards: int = 0
    members: int = 0
    kib: float = 0
    downed: set[str] = msgspec.field(default_factory=set)
    collections: list[Period] = msgspec.field(default_factory=list)


class Cell(Actor):
    def __init__(self) -> None:
        self._node = int(os.environ["MILLION_NODE"])
        self._instance = next(INSTANCES)
        self._count = 0

    async def hit(self) -> tuple[int, int, int]:
        self._count += 1
        return self._node, self._instance, self._count


class Reporter(Actor):
    def __init__(self, system: ClusteredActorSystem) -> None:
        self._system = system
        self._downed: set[str] = set()
        self._collections = record_full_collections()

    async def on_start(self) -> None:
        self.ctx.start_soon(self._follow_members)
        self.ctx.start_soon(self._keep_writing)

    async def _follow_members(self) -> None:
        async with self._system.events(MemberEvent) as events:
            async for event in events:
                if isinstance(event, MemberDowned):
                    self._downed.add(event.member.node_id)

    async def _keep_writing(self) -> None:
        while True:
            self._write()
            await anyio.sleep(1)

    def _write(self) -> None:
        cells = self._system.report().type("Cell")
        members = len(self._system.members)
        status = Status(
            time.monotonic(), cells.running, cells.shards, members, resident_kib(), self._downed, self._collections
        )

        # The file is replaced in one step, so that the client never reads half of it.
        path = Path(os.environ["MILLION_STATUS"])
        path.with_suffix(".new").write_bytes(msgspec.json.encode(status))
        path.with_suffix(".new").replace(path)


async def start(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(Cell, num_shards=int(os.environ["MILLION_SHARDS"])))
    await system.start(Reporter, system)


@dataclass
class Node:
    name: str
    port: int
    process: subprocess.Popen[bytes]
    status_file: Path

    def status(self) -> Status:
        if not self.status_file.exists():
            return Status()
        return msgspec.json.decode(self.status_file.read_bytes(), type=Status)


class Cluster:
    """Processes of ``casty-trio node``, with their logs in ``folder``. The end of ``stack`` kills them."""

    def __init__(self, stack: ExitStack, folder: Path, shards: int) -> None:
        self.nodes: list[Node] = []
        self._stack = stack
        self._folder = folder
        self._shards = shards

    def add_node(self, *options: str) -> None:
        number = len(self.nodes)
        name = f"n{number}"
        status_file = self._folder / f"{name}.json"
        variables = {"MILLION_NODE": str(number), "MILLION_SHARDS": str(self._shards), "MILLION_STATUS": str(status_file)}

        port = reserve_port()
        seeds = [node.port for node in self.alive()[:3]] or [port]
        command = [
            sys.executable,
            "-m",
            "casty_trio",
            "node",
            f"{__name__}:start",
            f"--system={SYSTEM}",
            f"--node-id={name}",
        ]
        command += [f"--host={HOST}", f"--port={port}", f"--loop={os.environ.get(LOOP_VARIABLE, 'trio')}", *options]
        command += [f"--seed={HOST}:{seed}" for seed in seeds]

        # Linux can divide the processor among process sessions. In a common one, all nodes would get one program's share.
        with (self._folder / f"{name}.log").open("wb") as log:
            process = self._stack.enter_context(
                subprocess.Popen(
                    command, cwd=ROOT, env=os.environ | variables, stdout=log, stderr=log, start_new_session=True
                )
            )
        self._stack.callback(process.kill)
        self.nodes.append(Node(name, port, process, status_file))

    def alive(self) -> list[Node]:
        return [node for node in self.nodes if node.process.poll() is None]

    def statuses(self) -> list[Status]:
        return [node.status() for node in self.alive()]

    def has_members(self, number: int) -> bool:
        """Whether this number of nodes is alive, and each of them has as many members."""
        return [status.members for status in self.statuses()] == [number] * number

    def is_settled(self, members: int) -> bool:
        """Whether all shards are spread evenly over this number of members."""
        shards = [status.shards for status in self.statuses()]
        return self.has_members(members) and sum(shards) == self._shards and max(shards) - min(shards) <= 1
