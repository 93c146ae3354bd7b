"""Kills nodes on SQLite, with and without a restart, and measures when their sharded actors reply again.

python -m tests.durable.engine.kills --rounds 1

Each round kills the node of one room, and calls the rooms of that node until all have replied. The machine should be idle.
"""

import argparse
import itertools
import logging
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import trio

from casty_trio import ClusterClient
from casty_trio.errors import CastyError
from tests.durable.engine.kills import node

CASES = ((2, True), (1, True), (2, False), (3, False))
"""The number of nodes, and whether the killed one starts again immediately."""

ROOMS = 12

PATIENCE = 60
"""Seconds for each round."""


class Nodes:
    """The processes of one cluster. ``cleanup`` kills them."""

    def __init__(self, store: Path, cleanup: ExitStack) -> None:
        self.store = store
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self._cleanup = cleanup
        self._log = cleanup.enter_context(store.with_suffix(".log").open("w"))

    async def start(self) -> float:
        """Start a node, and wait until it has joined. Return the time at which its imports were done."""
        program = f"import sys, trio, {node.__name__} as node; trio.run(node.serve, sys.argv[1])"
        command = [sys.executable, "-c", program, str(self.store)]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._log)  # noqa: ASYNC220 - quick
        self.running[process.pid] = self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)

        assert process.stdout is not None
        await trio.to_thread.run_sync(process.stdout.readline, abandon_on_cancel=True)
        ready_at = trio.current_time()
        has_joined = await trio.to_thread.run_sync(process.stdout.readline, abandon_on_cancel=True)
        assert has_joined, f"a node has failed; see {self._log.name}"
        return ready_at

    def kill(self, pid: int) -> None:
        process = self.running.pop(pid)
        process.kill()
        process.wait()


async def ask_all(client: ClusterClient, rooms: list[str]) -> dict[str, int]:
    """Call each room until it replies, and return the process of each."""
    pids: dict[str, int] = {}

    async def ask(room: str) -> None:
        while room not in pids:
            with suppress(CastyError), trio.move_on_after(1):
                pids[room] = await client.proxy(node.Room, room).pid()
            await trio.sleep(0.02)

    async with trio.open_nursery() as nursery:
        for room in rooms:
            nursery.start_soon(ask, room)
    return pids


async def start_rooms(client: ClusterClient, count: int) -> dict[str, int]:
    """Start rooms on each of ``count`` nodes, and return the process of each room."""
    attempts = itertools.count()
    pids: dict[str, int] = {}
    while len(set(pids.values())) < count:
        await trio.sleep(0.5)
        attempt = next(attempts)  # running rooms stay where they are, so each attempt has new ids
        pids = await ask_all(client, [f"{attempt}-{number}" for number in range(ROOMS)])
    return pids


async def measure(nodes: Nodes, count: int, restarts: bool, rounds: int) -> None:
    after_kill: list[float] = []
    after_imports: list[float] = []
    with trio.fail_after(PATIENCE * rounds):
        await nodes.start()
        async with ClusterClient(system_name=node.SYSTEM, store=nodes.store) as client:
            for _ in range(rounds):
                while len(nodes.running) < count:
                    await nodes.start()
                pids = await start_rooms(client, count)
                victim = next(iter(pids.values()))
                await trio.sleep(1)

                nodes.kill(victim)
                killed_at = trio.current_time()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(ask_all, client, [room for room, pid in pids.items() if pid == victim])
                    ready_at = await nodes.start() if restarts else None
                after_kill.append(trio.current_time() - killed_at)
                if ready_at is not None:
                    after_imports.append(trio.current_time() - ready_at)

    case = f"one of {count} killed, {'with' if restarts else 'without'} a restart"
    for since, times in ("the kill", after_kill), ("the imports of the new process", after_imports):
        if times:
            print(f"{case}: after {since}: median {statistics.median(times):.1f} s, worst {max(times):.1f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.durable.engine.kills", description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3, help="the number of kills in each case")
    options = parser.parse_args()

    logging.disable(logging.WARNING)  # the client reports each lost node
    folder = Path(tempfile.mkdtemp(prefix="kills-"))
    print(f"the nodes log to {folder}", flush=True)
    for number, (count, restarts) in enumerate(CASES):
        with ExitStack() as cleanup:
            trio.run(measure, Nodes(folder / f"{number}.db", cleanup), count, restarts, options.rounds)


if __name__ == "__main__":
    main()
