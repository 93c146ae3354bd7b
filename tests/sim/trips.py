"""The workflows of the simulated runs of `tests.sim.workflows`: trips that follow a script, and desks that they call.

The id of a trip decides its script. Each action has a place of its own, such as ``trip 7:2``, and each run of a step returns
another text. So the invariants can tell which run a replay has got its result from.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, Literal, NamedTuple, Protocol

import trio

from casty_trio import ApplicationError, Backoff, Entity, Passivation, StepFailedError, Workflow, WorkflowCancelled, step
from tests.sim.tills import PlannedBugError

DESKS: Final = ("north", "south")
ATTEMPTS: Final = 3
STEP_TIMEOUT: Final = 6.0

Kind = Literal[
    "step",
    "shielded step",
    "flaky step",  # calls a desk, and then fails in its first run
    "hanging step",  # exceeds its timeout in its first run
    "refused step",
    "broken step",  # fails the trip
    "call",
    "refused call",
    "jammed call",  # is set aside until an operator repairs the desk
    "sleep",
    "receive",
    "values",
    "gather",
    "child",
    "bug",  # raises until an operator repairs it
    "drift",  # a step that gets other arguments in replays, until an operator repairs it
    "wait",  # until the trip is cancelled
]

IN_BRANCHES: Final[tuple[Kind, ...]] = (
    *("step", "step", "step", "shielded step", "flaky step", "hanging step", "refused step"),
    *("call", "call", "refused call", "sleep", "sleep", "values"),
)
IN_RUN: Final[tuple[Kind, ...]] = (*IN_BRANCHES, "receive", "receive", "receive", "gather", "gather", "child")
RARE: Final[tuple[Kind, ...]] = ("broken step", "jammed call", "bug", "drift", "wait", "wait")

CANCELLED: Final = "cancelled"
FAILED: Final = "failed"
INTERRUPTED: Final = "interrupted"


class Action(NamedTuple):
    place: str
    kind: Kind
    seconds: float = 0.0
    branches: tuple[tuple[Action, ...], ...] = ()

    @property
    def trip(self) -> str:
        return self.place.partition(":")[0]


@lru_cache(maxsize=100)
def script_of(trip: str) -> tuple[Action, ...]:
    rng, is_child = random.Random(trip), "/" in trip
    kinds = rng.choices(IN_BRANCHES if is_child else IN_RUN, k=rng.randint(1, 2) if is_child else rng.randint(2, 5))
    if not is_child and rng.random() < 0.4:
        kinds.insert(rng.randint(1, len(kinds)), rng.choice(RARE))
    return _actions(f"{trip}:", kinds, rng)


def _actions(prefix: str, kinds: Sequence[Kind], rng: random.Random) -> tuple[Action, ...]:
    actions = []
    for number, kind in enumerate(kinds):
        place, branches = f"{prefix}{number}", "abc"[: rng.randint(2, 3)] if kind == "gather" else ""
        inner = (_actions(place + name, rng.choices(IN_BRANCHES, k=rng.randint(1, 2)), rng) for name in branches)
        seconds = rng.choice((0.3, 2.0, 6.0) if kind in ("sleep", "receive") else (0.0, 0.0, 0.5, 3.0))
        actions.append(Action(place, kind, seconds, tuple(inner)))
    return tuple(actions)


def flatten(actions: Sequence[Action]) -> Iterator[Action]:
    for action in actions:
        yield action
        for branch in action.branches:
            yield from flatten(branch)


def child_of(action: Action) -> str:
    return action.place.replace(":", "/")


@dataclass(frozen=True)
class Note:
    number: int


@dataclass(frozen=True)
class Never:
    """A message that nobody sends."""


@dataclass
class Bookings:
    places: list[str] = field(default_factory=list)


class DeclinedError(ApplicationError):
    pass


class Witness(Protocol):
    """Learns what all runs see, also those whose results are never stored."""

    repaired: set[str]

    def run_began(self, host: str, trip: str, by: str) -> None: ...
    def has_seen(self, action: Action) -> bool: ...
    def entered(self, action: Action) -> None: ...
    def saw(self, action: Action, outcome: str) -> None: ...
    def step_began(self, host: str, place: str, call_id: str) -> int: ...
    def step_was_interrupted(self, host: str, place: str) -> None: ...
    def step_booked(self, place: str, answer: str) -> None: ...


class Desk(Entity[Bookings], num_shards=2, passivation=Passivation(idle=3.0)):
    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    async def book(self, place: str, kind: str) -> str:
        self.state.places.append(place)
        if kind == "refused call":
            raise DeclinedError(f"declined at {trio.current_time()}")
        if kind == "jammed call" and place.partition(":")[0] not in self._witness.repaired:
            raise PlannedBugError(place)
        return f"{self.ctx.id} {len(self.state.places)}"

    async def order(self, trip: str, by: str) -> None:
        self.ctx.tell(self.ctx.workflow(Trip, trip).start, by)


class Trip(Workflow[str, list[str]], num_shards=6):
    """Its input names the caller of ``start``. Its result has the outcomes of the actions of its script."""

    def __init__(self, witness: Witness, host: str) -> None:
        self._witness, self._host = witness, host

    async def run(self, by: str) -> list[str]:
        self._witness.run_began(self._host, self.ctx.id, by)
        ending = INTERRUPTED
        try:
            outcomes = await self._follow(script_of(self.ctx.id))
            ending = "end"
        except (WorkflowCancelled, StepFailedError):
            ending = "end"
            await self._follow([Action(f"{self.ctx.id}:refund", "call"), Action(f"{self.ctx.id}:undo", "step", 0.5)])
            raise
        except PlannedBugError:
            ending = "bug"
            raise
        finally:
            if ending != "bug":
                await self._follow([Action(f"{self.ctx.id}:{ending}", "step")])
        return outcomes

    async def _follow(self, actions: Sequence[Action]) -> list[str]:
        outcomes = []
        for action in actions:
            self._witness.entered(action)
            try:
                outcome = await self._perform(action)
            except DeclinedError as error:
                outcome = error.args[0]
            except (WorkflowCancelled, StepFailedError) as error:
                self._witness.saw(action, CANCELLED if isinstance(error, WorkflowCancelled) else FAILED)
                raise
            self._witness.saw(action, outcome)
            outcomes.append(outcome)
        return outcomes

    async def _perform(self, action: Action) -> str:
        ctx = self.ctx
        match action.kind:
            case "call" | "refused call" | "jammed call":
                return await self._book(action.place, action.kind)
            case "sleep":
                await ctx.sleep(action.seconds)
                return "slept"
            case "receive":
                note = await ctx.receive(Note, timeout=action.seconds)
                return "timeout" if note is None else f"note {note.number}"
            case "wait":
                return repr(await ctx.receive(Never))
            case "values":
                return f"{ctx.now()} {ctx.random()} {ctx.uuid()}"
            case "gather":
                return repr(await ctx.gather(*(self._follow(branch) for branch in action.branches)))
            case "child":
                child = ctx.workflow(Trip, child_of(action))
                return f"{await child.start(action.place)} {await child.result()}"
            case _:
                return await self._take_step(action)

    async def _take_step(self, action: Action) -> str:
        is_repaired = action.trip in self._witness.repaired
        match action.kind:
            case "bug":
                if not is_repaired:
                    raise PlannedBugError(action.place)
                return "repaired"
            case "shielded step":
                return await self.pay(action.place, action.seconds)
            case "drift" if not is_repaired and self._witness.has_seen(action):
                return f"not paused: {await self.work(action.place, action.kind, action.seconds + 1)}"
            case _:
                return await self.work(action.place, action.kind, action.seconds)

    async def _book(self, place: str, kind: str) -> str:
        return await self.ctx.entity(Desk, DESKS[sum(place.encode()) % 2]).book(place, kind)

    @step(attempts=ATTEMPTS, timeout=STEP_TIMEOUT, backoff=Backoff(0.5, 2))
    async def work(self, place: str, kind: str, seconds: float) -> str:
        return await self._work(place, kind, seconds)

    @step(shield=True)
    async def pay(self, place: str, seconds: float) -> str:
        return await self._work(place, "shielded step", seconds)

    async def _work(self, place: str, kind: str, seconds: float) -> str:
        run = self._witness.step_began(self._host, place, self.ctx.call_id)
        if kind == "hanging step" and run == 1:
            await trio.sleep_forever()
        try:
            if kind == "flaky step":
                self._witness.step_booked(place, await self._book(place, kind))
            await trio.sleep(seconds)
        except trio.Cancelled:
            self._witness.step_was_interrupted(self._host, place)
            raise
        if kind == "broken step" or (kind == "flaky step" and run == 1):
            raise PlannedBugError(place)
        if kind == "refused step":
            raise DeclinedError(f"<{place}, run {run}>")
        return f"<{place}, run {run}>"
