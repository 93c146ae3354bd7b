"""The node of `check_workflow`: a `TestSystem` that crashes at a chosen point, and is the same in each run otherwise.

A crash must not change what a correct program computes. So the time stands still unless the scenario moves it, and a random
value depends on the place that draws it, not on the values before it.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import anyio

from casty_trio.actors.actor_task import running_task
from casty_trio.actors.runtime import ActorRuntime
from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.running_method import current_method
from casty_trio.env import Env
from casty_trio.errors import ApplicationError
from casty_trio.stores.sqlite_store import MemoryClock, MemoryStore, reach_memory_store
from casty_trio.stores.state_store import StateCommit
from casty_trio.testing.simulation import SimulatedHost
from casty_trio.testing.system import OfflineEnv, TestSystem
from casty_trio.workflows.attempts import current_step
from casty_trio.workflows.execution import Request
from casty_trio.workflows.host import REVIEW
from casty_trio.workflows.records import JournalEntry, WorkflowState

NEXT_TIMER: Final = "SELECT min(due) FROM casty_message WHERE set_aside = 0 AND due > now()"

REVIEWED_STATES: Final = "SELECT position, kind, state FROM casty_message JOIN casty_entity USING (kind, id) WHERE name = ?"


class CrashPoint(NamedTuple):
    """A moment at which the node may crash.

    Attributes:
        text: describes it, such as ``after the step Checkout.charge``.
        lost_methods: the types of the entities whose methods have run, and are not stored yet.
    """

    text: str
    lost_methods: tuple[str, ...] = ()


class Course:
    """The plan and the record of one run of a scenario, across its nodes.

    Parameters:
        began: the time at the start, in seconds since 1970.
        crash_at: the number of the point at which the node crashes; None for no crash.
        repeats: for some call ids, the number of attempts that get other random values than in a run without a crash.

    Attributes:
        points: the crash points so far. The crash is at the last one.
        attempts: counts the attempts that have begun, by the title of the step and its call id.
        drawing_steps: the call ids of the steps that have drawn random values.
        has_branches: whether a step has run in ``gather``.
    """

    def __init__(self, began: float, crash_at: int | None = None, repeats: Mapping[str, int] | None = None) -> None:
        self.began: float = began
        self.crash_at: int | None = crash_at
        self.repeats: Mapping[str, int] = repeats or {}
        self.points: list[CrashPoint] = []
        self.attempts: Counter[tuple[str, str]] = Counter()
        self.drawing_steps: set[str] = set()
        self.has_branches: bool = False

    @property
    def has_crashed(self) -> bool:
        return self.crash_at is not None and len(self.points) > self.crash_at


class StandingClock(MemoryClock):
    """A clock that moves only when its ``time`` is set."""

    time: float = 0.0

    def now(self) -> float:
        return self.time


class CrashingStore(MemoryStore):
    """A store with a standing clock, which reports each commit before and after it."""

    clock: StandingClock
    on_commit: Callable[[str, Sequence[StateCommit]], None]

    def _new_clock(self) -> MemoryClock:
        self.clock = StandingClock()
        return self.clock

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        self.on_commit("before", commits)
        accepted = await super().commit(commits)
        self.on_commit("after", commits)
        await reach_memory_store.get()()  # a crashed node does not learn the result
        return accepted


class CrashingNode(TestSystem):
    """One process in a run. After its crash, another one continues with the same store."""

    def __init__(self, store: CrashingStore, host: SimulatedHost, course: Course) -> None:
        self._host, self._course, self._standing_clock = host, course, store.clock
        super().__init__(store=store)
        self.runtime: ActorRuntime = self._runtime
        self.gateway: EntityGateway = self._entities
        store.on_commit = self._on_commit
        self._database.execute("DELETE FROM casty_member")  # otherwise, it would wait for the crashed node

    def _new_env(self) -> Env:
        return _RepeatableEnv(self._standing_clock, self._course, self._host.env.rng)

    def serve(self, cls: Any, /, *args: Any, **kwargs: Any) -> None:
        super().serve(cls, *args, **kwargs)
        for served in self._cluster.workflows.served.values():
            served.type.run_step = self._run_step

    # --- Time ---------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """The time of the store at which the next message is due."""
        [(due,)] = self._database.execute(NEXT_TIMER)
        return None if due is None else float(due)

    async def move_to(self, time: float) -> None:
        """Set the clock of the store. Unlike a sum of delays, this gives exactly the same time in each run."""
        await self._persistence.skip_time(int(time) - int(self._standing_clock.time))
        self._standing_clock.time = time

    def review_now(self) -> None:
        """Let the timers that continue interrupted workflows be due, so that the crash takes no time."""
        for position, kind, stored in self._database.execute(REVIEWED_STATES, (REVIEW,)).fetchall():
            if kind in self._cluster.workflows.served and stored is not None and self._decode_state(stored).is_awake:
                self._database.execute("UPDATE casty_message SET due = now() WHERE position = ?", (position,))

    def _decode_state(self, stored: bytes) -> WorkflowState:
        state = self._entities.codec.decode(stored)
        assert isinstance(state, WorkflowState)
        return state

    # --- Crash points -------------------------------------------------------------------------------------------------

    def _reach(self, point: CrashPoint) -> None:
        if not self._course.has_crashed and not self._has_unstored_failure():
            self._course.points.append(point)
            if self._course.has_crashed:
                self._host.crash()

    def _has_unstored_failure(self) -> bool:
        """A crash now would save the step one back-off, and so change all later times. The step runs again anyway."""
        return any(isinstance(each.result, JournalEntry) and each.result.outcome == "retry" for each in self._requests())

    def _requests(self) -> list[Request]:
        return [each for replay in self._cluster.workflows.replays for each in replay.journal.requests.values()]

    def _on_commit(self, when: str, commits: Sequence[StateCommit]) -> None:
        if not self._course.has_crashed:
            kinds = [each.claim.kind for each in commits if each.claim.kind not in self._cluster.workflows.served]
            text = f"{when} the commit of {' and '.join(map(self._describe, commits))}"
            self._reach(CrashPoint(text, tuple(kinds) if when == "before" else ()))

    def _describe(self, commit: StateCommit) -> str:
        name = f"{commit.claim.kind}/{commit.claim.entity_id}"
        if commit.claim.kind not in self._cluster.workflows.served:
            return name
        entries = [self._entities.codec.decode(event) for event in commit.events]
        parts = [entry.operation.name for entry in entries if isinstance(entry, JournalEntry)]
        if commit.state is not None:
            state = self._decode_state(commit.state)
            parts += (
                [f"waits for {wait}" for wait in state.info().waits_for] if state.status == "running" else [state.status]
            )
        return f"{name} ({', '.join(parts)})" if parts else name

    async def _run_step(self, method: Callable[[], Awaitable[object]]) -> object:
        step = current_step.get()
        assert step is not None  # its task calls this
        await self._pass(f"before the step {step[0]}")
        self._course.attempts[step] += 1
        self._course.has_branches |= any(each.operation.key.startswith("gather#") for each in self._requests())
        try:
            result = await method()
        except ApplicationError:
            await self._pass(f"after the step {step[0]}")
            raise
        await self._pass(f"after the step {step[0]}")
        return result

    async def _pass(self, text: str) -> None:
        self._reach(CrashPoint(text))
        if not self._host.alive:
            await anyio.sleep_forever()  # the crash cancels it


class _RepeatableEnv(OfflineEnv):
    """Gives each method, each operation of ``run`` and each attempt of a step a random generator of its own."""

    def __init__(self, clock: StandingClock, course: Course, rng: random.Random) -> None:
        super().__init__(clock)
        self._course = course
        self._rng = rng
        self._generators: dict[str, random.Random] = {}

    @property
    def rng(self) -> random.Random:
        place = self._place()
        if place and place not in self._generators:
            self._generators[place] = random.Random(place)
        return self._generators.get(place, self._rng)

    def token(self, size: int) -> bytes:
        return self.rng.randbytes(size)

    def now(self) -> float:
        return anyio.current_time()

    def wall_time(self) -> float:
        return self._course.began + self._clock.now()

    def _place(self) -> str:
        """Identifies the code of the program that runs now; empty for the node's own tasks."""
        step, branch, method, task = current_step.get(), None, current_method.get(), running_task()
        if step is not None:
            self._course.drawing_steps.add(step[1])
            return f"{step[1]} {self._course.attempts[step] - self._course.repeats.get(step[1], 0)}"
        if task is None:
            return ""
        if branch is not None:
            return f"{task.cell.path} {branch.last_key}"
        return f"{task.cell.path} {method.nested.call_id}" if method is not None and method.is_open else ""
