"""Matches that tick and end go through a rolling deploy, without a database.

    python examples/matches.py

The program starts three nodes as processes, and replaces one after the other while a client plays.
"""

import subprocess
import sys
from dataclasses import dataclass, field
from functools import partial

import trio

from casty_trio import Actor, ApplicationError, Behaviors, ClusterClient, ClusteredActorSystem, kept, shutdown_on_signals
from casty_trio.stores import ClusterMemory

SYSTEM = "game"
HOST = "127.0.0.1"
MATCHES = [f"match-{number}" for number in range(12)]
TICK = 0.25


@dataclass
class Game:
    goals: int = 0
    ticks_left: int | None = None  # None until the countdown starts
    releases: set[str] = field(default_factory=set[str])  # of the nodes on which it has ticked


class MatchOverError(ApplicationError):
    pass


class Match(Actor):
    game = kept(Game, default=None)  # this attribute and the kept timers move with the actor

    def __init__(self, release: str) -> None:
        self._release = release

    async def open(self) -> None:
        self.game = Game(releases={self._release})
        self.ctx.schedule_kept("tick", TICK, self._tick)

    async def score(self) -> None:
        if self.game is None or self.game.ticks_left == 0:
            self.ctx.passivate()  # a late call must not leave an idle object behind
            raise MatchOverError
        self.game.goals += 1

    async def count_down(self, ticks: int) -> None:
        if self.game is not None:
            self.game.ticks_left = ticks

    async def close(self) -> Game | None:
        game = self.game
        self.ctx.delete()
        self.ctx.passivate()
        return game

    async def _tick(self) -> None:
        assert self.game is not None  # `delete` also cancels the timer
        self.game.releases.add(self._release)
        if self.game.ticks_left is not None:
            self.game.ticks_left -= 1
        if self.game.ticks_left != 0:
            self.ctx.schedule_kept("tick", TICK, self._tick)


async def run_node(release: str, seed_ports: list[str]) -> None:
    """Host matches until SIGTERM. At the end of the block, the node hands them over to the others."""
    seeds = [(HOST, int(port)) for port in seed_ports]
    async with (
        ClusteredActorSystem(SYSTEM, HOST, seed_nodes=seeds, store=ClusterMemory()) as node,
        shutdown_on_signals(node),
    ):
        node.spawn(Behaviors.sharded(Behaviors.of(Match, release)))
        await node.wait_for(len(seeds) + 1)
        print(node.address.port, flush=True)
        await trio.sleep_forever()


class Nodes:
    """Does the work of a process manager, such as Kubernetes."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self.by_port: dict[int, trio.Process] = {}

    async def start(self, release: str) -> None:
        command = [sys.executable, __file__, release, *map(str, self.by_port)]
        process = await self._nursery.start(partial(trio.run_process, command, stdout=subprocess.PIPE))
        assert isinstance(process, trio.Process)
        assert process.stdout is not None
        self.by_port[int(await process.stdout.receive_some())] = process

    async def stop(self, port: int) -> None:
        process = self.by_port.pop(port)
        process.terminate()
        await process.wait()


async def play(match: Match, finished: list[str]) -> None:
    """Score until the match is over. Any other error ends the program."""
    goals = 0
    try:
        while True:
            await match.score()
            goals += 1
            await trio.sleep(TICK)
    except MatchOverError:
        if await match.close() == Game(goals, ticks_left=0, releases={"v1", "v2"}):
            finished.append(match.ref.path)


async def main() -> None:
    finished: list[str] = []
    async with trio.open_nursery() as processes:
        nodes = Nodes(processes)
        for _ in range(3):
            await nodes.start("v1")

        async with ClusterClient([(HOST, port) for port in nodes.by_port], SYSTEM) as client, trio.open_nursery() as players:
            matches = [client.proxy(Match, name) for name in MATCHES]
            for match in matches:
                await match.open()
                players.start_soon(play, match, finished)
            print(f"{len(matches)} matches run on three nodes of v1")

            for number, port in enumerate(list(nodes.by_port), start=1):
                await nodes.start("v2")
                await nodes.stop(port)
                print(f"Node {number} is replaced by one of v2")
            for match in matches:
                await match.count_down(4)

        for port in list(nodes.by_port):
            processes.start_soon(nodes.stop, port)
    print(f"{len(finished)} of {len(MATCHES)} matches have finished on v2, with all their goals")


if __name__ == "__main__":
    if sys.argv[1:]:
        trio.run(run_node, sys.argv[1], sys.argv[2:])
    else:
        trio.run(main)
