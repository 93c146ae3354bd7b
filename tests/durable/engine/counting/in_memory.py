"""The run without a database: actors count by kept timers and by calls, through a join and a rolling deploy.

`ClusterMemory` has no `find`, so the run reads the actors by calls. This module is also the program of each node.
"""

import logging
import os
import subprocess
import sys
import time
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final

import anyio
import trio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, kept, shutdown_on_signals
from casty_trio.stores import ClusterMemory

ROOT: Final = Path(__file__).parents[4]
SYSTEM: Final = "counting"
HOST: Final = "127.0.0.1"
NODES: Final = 3
CALLERS: Final = 50

PATIENCE: Final = 120
"""Seconds for a call, and for the start or the stop of a node."""

LATENESS: Final = 10
"""Seconds by which a timer may be late on a busy machine."""


@dataclass
class Numbers:
    by_timer: list[int] = field(default_factory=list[int])
    by_call: list[int] = field(default_factory=list[int])
    timer_times: list[float] = field(default_factory=list[float])


class Tally(Actor):
    """Timers and calls bring their own numbers. So a value that is lost, stale or doubled shows in the lists."""

    numbers = kept(Numbers)

    async def begin(self, delay: float, interval: float) -> None:
        self.ctx.schedule_kept("count", delay, self._count, 0, interval)

    async def add(self, number: int) -> None:
        self.numbers.by_call.append(number)

    async def read(self) -> Numbers:
        return self.numbers

    async def _count(self, number: int, interval: float) -> None:
        self.numbers.by_timer.append(number)
        self.numbers.timer_times.append(self.ctx.now().timestamp())
        await anyio.sleep(0.05)  # so that moves meet running methods
        self.ctx.schedule_kept("count", interval, self._count, number + 1, interval)
        if int(self.ctx.id) % 4 == 0:  # its value has to move without an actor, and its timer has to start it
            self.ctx.passivate()


async def serve(seed_ports: tuple[str, ...]) -> None:
    seeds = [(HOST, int(port)) for port in seed_ports]
    async with (
        ClusteredActorSystem(SYSTEM, HOST, seed_nodes=seeds, store=ClusterMemory()) as node,
        shutdown_on_signals(node),
    ):
        node.spawn(Behaviors.sharded(Tally))
        await node.wait_for(len(seeds) + 1)
        os.write(1, str(node.address.port).encode())
        await anyio.sleep_forever()


def main(loop: str, *seed_ports: str) -> None:
    logging.basicConfig(level="WARNING", format=f"%(asctime)s %(process)d {loop} %(levelname)s %(message)s")
    anyio.run(serve, seed_ports, backend=loop)


class Nodes:
    """The processes by their ports, the oldest first. They use each event loop in turn."""

    def __init__(self, nursery: trio.Nursery, log: Path) -> None:
        self.by_port: dict[int, trio.Process] = {}
        self._nursery = nursery
        self._log = log
        self._loops = cycle(("trio", "asyncio"))

    async def start(self) -> None:
        program = f"import sys, {__name__} as node; node.main(*sys.argv[1:])"
        command = [sys.executable, "-c", program, next(self._loops), *map(str, self.by_port)]
        with trio.fail_after(PATIENCE), self._log.open("ab") as log:
            run = partial(trio.run_process, command, cwd=ROOT, stdout=subprocess.PIPE, stderr=log, deliver_cancel=kill)
            process = await self._nursery.start(run)
            assert isinstance(process, trio.Process)
            assert process.stdout is not None  # it is a pipe
            self.by_port[int(await process.stdout.receive_some())] = process

    async def stop_oldest(self) -> None:
        process = self.by_port.pop(next(iter(self.by_port)))
        process.terminate()
        with trio.fail_after(PATIENCE):
            await process.wait()


async def kill(process: trio.Process) -> None:
    process.kill()


class Tallies:
    """Calls the actors, and checks their numbers."""

    def __init__(self, client: ClusterClient, actors: int, interval: float) -> None:
        self._tallies = [client.proxy(Tally, str(number), call_timeout=PATIENCE) for number in range(actors)]
        self._confirmed = [0] * actors
        self._interval = interval
        self._started_at = trio.current_time()
        self._longest_call = 0.0

    async def begin(self) -> None:
        """Spread the first timers over one interval."""
        tallies = enumerate(self._tallies)

        async def call() -> None:
            for index, tally in tallies:
                await tally.begin(self._interval * index / len(self._tallies), self._interval)

        async with trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(call)

    async def add_in_rounds(self, first: int, stop: trio.Event) -> None:
        """Call one of `CALLERS` parts of the actors, each about once in an interval. No call may fail."""
        indexes = range(first, len(self._tallies), CALLERS)
        while not stop.is_set():
            for index in indexes:
                sent_at = trio.current_time()
                await self._tallies[index].add(self._confirmed[index])
                self._confirmed[index] += 1
                self._longest_call = max(self._longest_call, trio.current_time() - sent_at)
                await trio.sleep_until(sent_at + self._interval / len(indexes))

    async def check(self, quiet_from: float, quiet_until: float) -> None:
        """Check the numbers of each actor, and that its timer has fired while nobody called it."""
        tallies = enumerate(self._tallies)

        async def read() -> None:
            for index, tally in tallies:
                numbers = await tally.read()
                assert numbers.by_call == list(range(self._confirmed[index])), f"actor {index} has {numbers}"
                assert numbers.by_timer == list(range(len(numbers.by_timer))), f"actor {index} has {numbers}"
                assert any(quiet_from < at < quiet_until for at in numbers.timer_times), (
                    f"actor {index} has stopped counting"
                )

        async with trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(read)

    def report(self, step: str) -> None:
        calls = f"{sum(self._confirmed)} calls, of which the longest took {self._longest_call:.1f} s"
        print(f"{trio.current_time() - self._started_at:3.0f} s: {step}; {calls}", flush=True)


async def change_nodes(nodes: Nodes, tallies: Tallies) -> None:
    await nodes.start()
    tallies.report("a node has joined")
    for _ in range(NODES):
        await nodes.stop_oldest()
        await nodes.start()
        tallies.report("a node is replaced")


async def count(log: Path, actors: int, interval: float) -> None:
    async with trio.open_nursery() as processes:
        nodes = Nodes(processes, log)
        for _ in range(NODES - 1):
            await nodes.start()

        async with ClusterClient([(HOST, port) for port in nodes.by_port], SYSTEM) as client:
            tallies = Tallies(client, actors, interval)
            await tallies.begin()
            tallies.report(f"{actors} actors have a timer")

            stop = trio.Event()
            async with trio.open_nursery() as callers:
                for first in range(min(CALLERS, actors)):
                    callers.start_soon(tallies.add_in_rounds, first, stop)
                await change_nodes(nodes, tallies)
                stop.set()

            quiet_from = time.time()
            await trio.sleep(interval + LATENESS)
            await tallies.check(quiet_from, time.time())
            tallies.report("all have counted after the deploy")

        warnings = await trio.Path(log).read_text(encoding="utf-8")
        assert "kept values" not in warnings, f"a node has warned of a loss; see {log}"
        processes.cancel_scope.cancel()
