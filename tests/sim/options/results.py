"""Work that a sharded actor has accepted, and that ends with a call of a singleton. A stop of all nodes must finish it."""

from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from typing import Final

import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio.errors import AskError, SystemClosedError
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.runner import Bench
from tests.sim.memberships import system_of
from tests.sim.methods import Access
from tests.sim.options.choices import RESULTS_IN_STOPS

MAX_WORK: Final = 2.0
"""The most seconds that a game needs for its result. The nodes stop one second after the last games have begun."""


class Scoreboard(Actor):
    def __init__(self, results: ResultsArrive) -> None:
        self._results = results

    async def add(self, number: int) -> None:
        self._results.on_arrival(number)


class Game(Actor):
    async def end(self, number: int, seconds: float) -> None:
        self.ctx.tell(self._score, number, seconds)

    async def _score(self, number: int, seconds: float) -> None:
        await trio.sleep(seconds)
        await self.ctx.proxy(Scoreboard).add(number)


class ResultsArrive(Invariant):
    """Each result that a game has accepted reaches the singleton once, although all nodes stop before it is ready."""

    name = "S2, S12 accepted results arrive"

    def __init__(self, bench: Bench) -> None:
        self._rng = bench.sim.rng("results")
        self._numbers = count(1)
        self._accepted: dict[int, float] = {}
        self._arrived: set[int] = set()
        self._in_stops = 0

    def spawn(self, system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.singleton(Behaviors.of(Scoreboard, self)))
        system.spawn(Behaviors.sharded(Game, num_shards=6))

    async def end_games_at(self, access: Access, times: list[float]) -> None:
        """End a few games at each of these times that is still to come."""
        for at in times:
            if at > trio.current_time():
                await trio.sleep_until(at)
                await self._end_games(access)

    async def _end_games(self, access: Access) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(self._end_game, access, next(self._numbers))

    async def _end_game(self, access: Access, number: int) -> None:
        with suppress(AskError, SystemClosedError):
            await access.proxy(Game, str(number), call_timeout=MAX_WORK).end(number, self._rng.uniform(0.0, MAX_WORK))
            self._accepted[number] = trio.current_time()

    async def at_rest(self) -> None:
        """Must be the last check, so that the stop at the end of each run finds unfinished games."""
        await self._end_games(system_of(self._rng.choice(self.observer.living())))

    def on_arrival(self, number: int) -> None:
        if number in self._arrived:
            self.fail(f"the result {number} arrives twice")
        self._arrived.add(number)
        nodes = self.observer.nodes
        self._in_stops += all(map(nodes.is_leaving, nodes.live))

    def finish(self) -> None:
        if lost := {number: at for number, at in self._accepted.items() if number not in self._arrived}:
            self.fail(f"these results were accepted at these times, and are lost: {lost}")

    def report(self) -> Mapping[str, float]:
        return {RESULTS_IN_STOPS: self._in_stops}
