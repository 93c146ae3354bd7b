"""The workflows of the simulated runs of `tests.sim.workflows`: trips that follow a script, and desks that they call.

The id of a trip decides its script, which is a tree of actions. Each action has a place of its own, such as ``trip 7:2a0``.
Each run of a step returns another string. So the invariants can tell which run a replay has got its result from.

``run`` is ahead of the commit, so it may see outcomes that are never stored. It therefore only collects its observations. A
step starts after its commit, so its start confirms the observations that ``run`` had made before it called the step.
"""

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, Literal, NamedTuple, Protocol

import anyio
import trio

from casty_trio import ApplicationError, Backoff, Entity, Passivation, Workflow, WorkflowCancelled, step
from casty_trio.errors import StepFailedError
from tests.sim.tills import PlannedBugError

DESKS: Final = ("north", "south")
ATTEMPTS: Final = 3
STEP_TIMEOUT: Final = 6.0

LONG_SLEEP: Final = 12.0
"""Seconds in which a trip leaves the memory, so that it is replayed."""

Kind = Literal[
    "step",
    "shielded step",
    "flaky step",  # calls a desk, and then fails in its first run
    "hanging step",  # exceeds its timeout in its first run
    "refused step",
    "broken step",  # fails the trip
    "stuck step",  # fails until an operator repairs it
    "drifting step",  # gets other arguments in replays, until an operator repairs it
    "vanishing step",  # is left out in replays, until an operator repairs it
    "call",
    "refused call",
    "jammed call",  # is set aside until an operator repairs the desk
    "sleep",
    "anyio sleep",
    "receive",
    "wait",  # until the trip is cancelled
    "values",
    "child",
    "successor",  # an independent trip
    "bug",  # raises until an operator repairs it
    "mistake",  # uses the network until an operator repairs it
    "gather",
    "group",  # its branches share a semaphore, and a list of their results
    "asyncio group",
    "failing group",  # the first branch that ends raises an error
    "race",  # the first branch that ends cancels the scope
    "timeout",
    "asyncio timeout",
    "saga",  # its second branch compensates the first one
]

SIMPLE: Final[tuple[Kind, ...]] = (
    *("step", "step", "step", "shielded step", "flaky step", "hanging step", "refused step"),
    *("call", "call", "refused call", "sleep", "anyio sleep", "values"),
)
BY_GENERATION: Final[tuple[tuple[Kind, ...], ...]] = (
    ("receive", "receive", "receive", "child", "child", "child", "successor"),
    ("child",),
    (),
)
SCOPES: Final[tuple[Kind, ...]] = ("failing group", "race", "race", "timeout", "timeout", "asyncio timeout")
BLOCKS: Final[tuple[Kind, ...]] = (*SCOPES, "gather", "group", "group", "asyncio group", "saga", "saga", "saga")
DEPLOYS: Final[tuple[Kind, ...]] = ("drifting step", "vanishing step")
PAUSING: Final[tuple[Kind, ...]] = (*DEPLOYS, "stuck step", "jammed call", "bug", "mistake")
RARE: Final[tuple[Kind, ...]] = (*PAUSING, "broken step", "wait", "wait")

CANCELLED: Final = "cancelled"
FAILED: Final = "failed"
EXPIRED: Final = "expired"


class Action(NamedTuple):
    """One node of a script.

    Attributes:
        is_in_scope: whether a scope around it, or around its trip, may cancel it.
        is_clean_up: whether it is a part of a compensation.
    """

    place: str
    kind: Kind
    seconds: float = 0.0
    branches: tuple[tuple[Action, ...], ...] = ()
    is_in_scope: bool = False
    is_clean_up: bool = False

    @property
    def trip(self) -> str:
        return trip_of(self.place)

    def __repr__(self) -> str:
        return f"the {self.kind} {self.place}"


def trip_of(place: str) -> str:
    return place.partition(":")[0]


def root_of(trip: str) -> str:
    """The oldest ancestor of a trip. A successor is not a child."""
    head, plus, tail = trip.rpartition("+")
    return head + plus + tail.partition("/")[0]


def started_by(action: Action) -> str:
    """The id of a child or a successor."""
    return action.place.replace(":", "/" if action.kind == "child" else "+")


def starter_of(child: str) -> Action:
    parent, _, name = child.rpartition("/")
    return actions_of(parent)[f"{parent}:{name}"]


@lru_cache(maxsize=200)
def script_of(trip: str) -> Action:
    """The whole script, as a saga."""
    rng, generation = random.Random(trip), trip.count("/") + trip.count("+")
    kinds = SIMPLE + BY_GENERATION[generation]
    whole = Action(f"{trip}:", "saga", is_in_scope=root_of(trip) != trip and starter_of(trip).is_in_scope)
    length, depth = (rng.randint(1, 2), 1) if generation else (rng.randint(2, 4), 2)
    body = list(_branch(whole, "", length, kinds, depth, rng))
    if not generation and rng.random() < 0.5:
        rare, at = Action(f"{trip}:rare", rng.choice(RARE)), rng.randint(1, len(body))
        body[at:at] = [rare, Action(f"{trip}:rest", "sleep", LONG_SLEEP)] if rare.kind in DEPLOYS else [rare]
    return whole._replace(branches=(tuple(body), _compensation(whole, rng)))


def _branch(
    block: Action, name: str, length: int, kinds: Sequence[Kind], depth: int, rng: random.Random
) -> tuple[Action, ...]:
    """Generate actions inside a block. Further blocks are nested up to ``depth`` times."""
    actions = []
    for number in range(length):
        kind = rng.choice(BLOCKS if rng.random() < 0.3 * depth else kinds)
        seconds = rng.choice((0.0, 0.0, 0.5, 3.0) if "step" in kind else (0.3, 2.0, 6.0))
        is_in_scope = block.is_in_scope or block.kind in SCOPES
        action = Action(f"{block.place}{name}{number}", kind, seconds, (), is_in_scope, block.is_clean_up)
        names = "" if kind not in BLOCKS else "a" if "timeout" in kind or kind == "saga" else "abc"[: rng.randint(2, 3)]
        branches = tuple(_branch(action, each, rng.randint(1, 2), kinds, depth - 1, rng) for each in names)
        actions.append(action._replace(branches=(*branches, _compensation(action, rng)) if kind == "saga" else branches))
    return tuple(actions)


def _compensation(saga: Action, rng: random.Random) -> tuple[Action, ...]:
    """Outer scopes do not reach it, but it may have scopes of its own."""
    block = saga._replace(is_in_scope=False, is_clean_up=True)
    return _branch(block, "z", rng.randint(1, 2), ("step", "step", "call", "call", "sleep"), int(not saga.is_clean_up), rng)


def flatten(actions: Sequence[Action]) -> Iterator[Action]:
    for action in actions:
        yield action
        for branch in action.branches:
            yield from flatten(branch)


@lru_cache(maxsize=200)
def actions_of(trip: str) -> dict[str, Action]:
    return {action.place: action for action in flatten([script_of(trip)])}


def count_of(trip: str, *kinds: Kind) -> int:
    return sum(action.kind in kinds for action in actions_of(trip).values())


class Observation(NamedTuple):
    """The end of an action. Its times are those of ``ctx.now()``."""

    action: Action
    outcome: str
    started: float
    ended: float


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


class BranchEndedError(Exception):
    pass


class Witness(Protocol):
    """Learns what the trips and the desks do. ``run`` uses only `repaired` and `has_started`, because it cannot use Trio."""

    repaired: set[str]

    def has_started(self, place: str) -> bool: ...
    def confirm(self, host: str, trip: str, by: str, observations: Sequence[Observation]) -> None: ...
    def step_started(self, host: str, place: str, call_id: str) -> int: ...
    def step_was_interrupted(self, host: str, place: str) -> None: ...
    def step_booked(self, place: str, reply: str) -> None: ...
    def desk_was_called(self, place: str) -> None: ...


class Desk(Entity[Bookings], num_shards=2, passivation=Passivation(idle=3.0)):
    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    async def book(self, place: str, kind: str) -> str:
        self._witness.desk_was_called(place)
        self.state.places.append(place)
        if kind == "refused call":
            raise DeclinedError(f"declined at {trio.current_time()}")
        if kind == "jammed call" and trip_of(place) not in self._witness.repaired:
            raise PlannedBugError(place)
        return f"{self.ctx.id} {len(self.state.places)}"

    async def order(self, trip: str, by: str) -> None:
        self.ctx.tell(self.ctx.workflow(Trip, trip).start, by)


class Trip(Workflow[str, str]):
    """Its input names the caller of ``start``. Its result has the outcomes of the actions of its script."""

    def __init__(self, witness: Witness, host: str) -> None:
        self._witness, self._host, self._by = witness, host, ""
        self._observations: list[Observation] = []
        self._known_before: dict[str, int] = {}  # the number of observations at the call of each step

    async def run(self, by: str) -> str:
        self._by = by
        async with self.ctx.saga() as saga:
            saga.always(self._take_step, Action(f"{self.ctx.id}:end", "step"))  # confirms the last observations
            return await self._observe(script_of(self.ctx.id))

    async def _follow(self, actions: Sequence[Action]) -> str:
        return f"[{', '.join([await self._observe(action) for action in actions])}]"

    async def _observe(self, action: Action) -> str:
        started = self.ctx.now().timestamp()

        def note(outcome: str) -> str:
            self._observations.append(Observation(action, outcome, started, self.ctx.now().timestamp()))
            return outcome

        try:
            return note(await (self._run_block(action) if action.branches else self._perform(action)))
        except DeclinedError as error:
            return note(error.args[0])
        except (WorkflowCancelled, StepFailedError) as error:
            note(CANCELLED if isinstance(error, WorkflowCancelled) else FAILED)
            raise

    async def _run_block(self, action: Action) -> str:
        first = action.branches[0]
        match action.kind:
            case "saga":
                async with self.ctx.saga() as saga:
                    for each in reversed(action.branches[1]):
                        saga.on_failure(self._observe, each)
                    return await self._follow(first)
            case "timeout":
                with anyio.move_on_after(action.seconds):
                    return await self._follow(first)
                return EXPIRED
            case "asyncio timeout":
                with suppress(TimeoutError):
                    async with asyncio.timeout(action.seconds):
                        return await self._follow(first)
                return EXPIRED
            case "gather":
                return " ".join(await self.ctx.gather(*map(self._follow, action.branches)))
            case _:
                return " ".join(await self._run_group(action))

    async def _run_group(self, action: Action) -> list[str]:
        """Returns the results of the branches, in the order in which they have ended."""
        results, seats = list[str](), anyio.Semaphore(2 if action.kind == "group" else 3)

        async def follow(branch: Sequence[Action]) -> None:
            async with seats:
                results.append(await self._follow(branch))
            if action.kind == "race":
                group.cancel_scope.cancel()
            elif action.kind == "failing group":
                raise BranchEndedError

        try:
            if action.kind == "asyncio group":
                async with asyncio.TaskGroup() as tasks:
                    for branch in action.branches:
                        tasks.create_task(follow(branch))
            else:
                async with anyio.create_task_group() as group:
                    for branch in action.branches:
                        group.start_soon(follow, branch)
        except* BranchEndedError:
            pass
        return results

    async def _perform(self, action: Action) -> str:
        ctx = self.ctx
        match action.kind:
            case "call" | "refused call" | "jammed call":
                return await self._book(action.place, action.kind)
            case "sleep" | "anyio sleep":
                await (ctx.sleep(action.seconds) if action.kind == "sleep" else anyio.sleep(action.seconds))
                return EXPIRED
            case "receive":
                note = await ctx.receive(Note, timeout=action.seconds)
                return EXPIRED if note is None else f"note {note.number}"
            case "wait":
                return repr(await ctx.receive(Never))
            case "values":
                return f"{ctx.random()} {ctx.uuid()}"
            case "child":
                return await ctx.child(Trip, action.place, id=started_by(action))
            case "successor":
                successor = ctx.workflow(Trip, started_by(action))
                return await successor.result() if await successor.start(action.place) else "started twice"
            case _:
                return await self._perform_unless_planted(action)

    async def _perform_unless_planted(self, action: Action) -> str:
        is_repaired = action.trip in self._witness.repaired
        is_changed = not is_repaired and self._witness.has_started(action.place)
        match action.kind:
            case "bug" if not is_repaired:
                raise PlannedBugError(action.place)
            case "mistake" if not is_repaired:
                return repr(await asyncio.get_running_loop().getaddrinfo("localhost", 80))
            case "bug" | "mistake":
                return "repaired"
            case "drifting step" if is_changed:
                return f"not paused: {await self._take_step(action._replace(seconds=1.0))}"
            case "vanishing step" if is_changed:
                return "not paused"
            case _:
                return await self._take_step(action)

    async def _book(self, place: str, kind: str, key: str | None = None) -> str:
        return await self.ctx.entity(Desk, DESKS[sum(place.encode()) % 2], idempotency_key=key).book(place, kind)

    async def _take_step(self, action: Action) -> str:
        self._known_before[action.place] = len(self._observations)
        method = {"shielded step": self.pay, "broken step": self.try_out}.get(action.kind, self.work)
        return await method(action.place, action.kind, action.seconds)

    @step(attempts=ATTEMPTS, timeout=STEP_TIMEOUT, backoff=Backoff(0.5, 2))
    async def work(self, place: str, kind: str, seconds: float) -> str:
        return await self._work(place, kind, seconds)

    @step(attempts=ATTEMPTS, backoff=Backoff(0.5, 2), on_failure="raise")
    async def try_out(self, place: str, kind: str, seconds: float) -> str:
        return await self._work(place, kind, seconds)

    @step(shield=True)
    async def pay(self, place: str, kind: str, seconds: float) -> str:
        return await self._work(place, kind, seconds)

    async def _work(self, place: str, kind: str, seconds: float) -> str:
        run = self._witness.step_started(self._host, place, self.ctx.call_id)
        self._witness.confirm(self._host, trip_of(place), self._by, self._observations[: self._known_before[place]])
        if kind == "hanging step" and run == 1:
            await trio.sleep_forever()
        if kind == "flaky step":
            self._witness.step_booked(place, await self._book(place, kind, self.ctx.call_id))
        try:
            await trio.sleep(seconds)
        except trio.Cancelled:
            self._witness.step_was_interrupted(self._host, place)
            raise
        is_stuck = kind == "stuck step" and trip_of(place) not in self._witness.repaired
        if is_stuck or kind == "broken step" or (kind == "flaky step" and run == 1):
            raise PlannedBugError(place)
        if kind == "refused step":
            raise DeclinedError(f"<{place}, run {run}>")
        return f"<{place}, run {run}>"
