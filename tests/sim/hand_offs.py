"""Crashes of nodes in the middle of hand-offs.

Each crash waits until a shard's hand-off or a coordinator's take-over reaches a given step. `HandOffs` follows the events
that report these steps, and crashes the node between two of them. If no hand-off occurs, it makes a node leave to cause one.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final

import trio

from casty_trio._base.interfaces.events import (
    Event,
    HandOffAdvanced,
    HandOffFinished,
    HandOffStarted,
    ShardHomeChanged,
    TakeOverAdvanced,
)
from casty_trio.testing._network import Undo
from tests.helpers.fault_plans.faults import Crash, Kill, Leave, Pause, Stage, Step
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.fault_plans.plan import FORMING, Plan
from tests.helpers.fault_plans.runner import Bench

STEPS: Final = ("initiated", "held", "flushed", "stopped", "started", "released")
"""The steps of a hand-off, in order."""

PARTS: Final = ("coordinator", "old home", "new home", "bystander")

TAKING_OVER: Final = ("take-over requested", "take-over reported", "take-over activated")
"""The steps of a take-over, in order. The second word is the step in `TakeOverAdvanced`."""

PARTS_TAKING_OVER: Final = ("coordinator", "region")

HAND_OFFS: Final[tuple[tuple[str, str], ...]] = (
    *((step, part) for step in STEPS for part in PARTS),
    *((step, part) for step in TAKING_OVER for part in PARTS_TAKING_OVER),
)
"""Each step of a hand-off and of a take-over, with each node that takes part in it."""

MAX_DOWNTIME: Final = 20.0
"""Maximum number of seconds until the restart of a node."""

PATIENCE: Final = 6.0
"""Seconds that a crash waits for a hand-off, before a node is asked to leave to cause one."""

AWAY: Final = 3.0
"""Seconds that such a node is away."""

MIN_NODES: Final = 2
"""Minimum number of other nodes that run during a crash."""


def kind_of(step: str, part: str) -> str:
    """The name under which such a crash is counted."""
    return f"crash at hand-off {step} of the {part}"


@dataclass(frozen=True)
class CrashAtHandOff(Step):
    """Crashes a node during the first hand-off or take-over that reaches a given step.

    Parameters:
        at: the time from which it waits for the step.
        step: the step of a hand-off: "initiated" (by the coordinator), "held" (regions buffer messages), "flushed"
            (all regions do), "stopped" (the entities of the old home have stopped), "started" (the new home hosts the
            shard) or "released" (buffered messages are sent). Or the step of a take-over by a new coordinator: "take-over
            requested", "take-over reported" or "take-over activated".
        part: the node to crash: "coordinator", "old home", "new home" or "bystander" (another node with buffered messages);
            in a take-over "coordinator" or "region".
        seconds: the time until the restart.
        window: the maximum time to wait for the step, in seconds. Then the fault is dropped.
        reset: whether only the process dies, so that the machine resets its connections.
        node: the name of the node, once it is known.
    """

    step: str
    part: str
    seconds: float
    window: float = 40.0
    reset: bool = False
    node: str = ""

    @property
    def kind(self) -> str:
        return kind_of(self.step, self.part)

    def start(self, stage: Stage) -> Undo | None:
        return (Kill if self.reset else Crash)(self.at, self.node, self.seconds).start(stage)


def draw_crashes(plan: Plan) -> list[CrashAtHandOff]:
    """Draw one to three crashes. They are in the first half of the plan, so that there is time for a hand-off."""
    rng = random.Random(f"{plan.seed}:hand-offs")
    crashes: list[CrashAtHandOff] = []
    for _ in range(rng.randint(1, 3)):
        (step, part), at = rng.choice(HAND_OFFS), round(rng.uniform(FORMING, max(FORMING, plan.length / 2)), 2)
        seconds = round(0.1 + (MAX_DOWNTIME - 0.1) * rng.random() ** 2, 2)
        crashes.append(CrashAtHandOff(at, step, part, seconds, reset=rng.random() < 0.5))
    return crashes


@dataclass(eq=False)
class Move:
    """A hand-off in progress.

    Parameters:
        coordinator: the node of the coordinator.
        source: the old home.
        target: the new home.
        target_uid: the uid of the new home.
        held: the nodes that buffer messages for the shard.
        started: whether the new home hosts the shard.
    """

    coordinator: str
    source: str
    target: str
    target_uid: int
    held: dict[str, None] = field(default_factory=dict[str, None])
    started: bool = False

    def nodes(self, step: str, part: str, names: Iterable[str]) -> list[str]:
        """The nodes with a given part in the hand-off. There can be several bystanders, or none."""
        match part:
            case "coordinator":
                return [self.coordinator]
            case "old home":
                return [self.source]
            case "new home":
                return [self.target]
            case _:
                others = [name for name in names if name not in (self.coordinator, self.source, self.target)]
                return [name for name in others if step == "initiated" or name in self.held]


class HandOffs(Invariant):
    """Follows hand-offs and take-overs, and starts the crashes that wait for them, until all faults are healed.

    Parameters:
        bench: the bench that runs the cluster.
        crashes: the crashes; by default, the seed of the plan determines them.

    Attributes:
        waiting: the crashes that have not happened, each with the time since which it has waited for the next hand-off.
    """

    name = "hand-offs"

    def __init__(self, bench: Bench, crashes: Iterable[CrashAtHandOff] | None = None) -> None:
        self._bench = bench
        given = draw_crashes(bench.plan) if crashes is None else crashes
        self.waiting: dict[CrashAtHandOff, float] = {crash: crash.at for crash in given}
        self._absences = [step for step in bench.plan.steps if isinstance(step, Crash | Kill | Leave | Pause)]
        self._moves: dict[tuple[str, int], Move] = {}
        self._coordinator = ""  # the last node that became the coordinator of a sharded type

    def poll(self) -> None:
        now = trio.current_time()
        if now >= self.observer.healed_at:
            self.waiting.clear()
        for crash, since in list(self.waiting.items()):
            if now >= crash.at + crash.window:
                del self.waiting[crash]
                self.observer.note("", f"it has not come to this: {crash.kind}")
            elif now >= since + PATIENCE:
                self.waiting[crash] = now
                self._bring_about(crash)

    def on_event(self, life: Life, event: Event) -> None:
        match event:
            case HandOffStarted():
                self._on_hand_off_started(life, event)
            case HandOffAdvanced():
                move = self._moves.get((event.shard_type, event.shard))
                if move is not None:
                    if event.step == "held":
                        move.held[life.node] = None
                    move.started = move.started or event.step == "started"
                    self._reached(event.step, move)
            case HandOffFinished() if not event.moved:
                self._moves.pop((event.shard_type, event.shard), None)
            case ShardHomeChanged():
                move = self._moves.get((event.shard_type, event.shard))
                if move is not None and move.started and event.home is not None and event.home.uid == move.target_uid:
                    self._reached("released", move)
            case TakeOverAdvanced():
                self._coordinator = life.node
                self._taken_over(life, f"take-over {event.step}")
            case _:
                pass

    def _on_hand_off_started(self, life: Life, event: HandOffStarted) -> None:
        source, target = (
            self.observer.living_as(member.uid) if member is not None else None for member in (event.source, event.target)
        )
        if source is None or target is None:
            self._moves.pop((event.shard_type, event.shard), None)
            return
        move = self._moves[event.shard_type, event.shard] = Move(life.node, source.node, target.node, target.runtime.uid)
        self._reached("initiated", move)

    def _reached(self, step: str, move: Move) -> None:
        for crash in self._waiting_for(step):
            self._crash(crash, move.nodes(step, crash.part, self.observer.nodes.awake))

    def _taken_over(self, life: Life, step: str) -> None:
        others = [name for name in self.observer.nodes.awake if name != life.node]
        for crash in self._waiting_for(step):
            self._crash(crash, [life.node] if crash.part == "coordinator" else others)

    def _waiting_for(self, step: str) -> list[CrashAtHandOff]:
        now = trio.current_time()
        return [crash for crash in self.waiting if crash.step == step and crash.at <= now < self.observer.healed_at]

    def _crash(self, crash: CrashAtHandOff, nodes: Iterable[str]) -> None:
        node = self._choose(nodes, crash.seconds)
        if node is not None and self._bench.inject(replace(crash, at=trio.current_time(), node=node)):
            del self.waiting[crash]

    def _bring_about(self, crash: CrashAtHandOff) -> None:
        """Let a node leave for a while: the coordinator to cause a take-over, otherwise another node."""
        others = [name for name in self.observer.nodes.awake if name != self._coordinator]
        node = self._choose([self._coordinator] if crash.step in TAKING_OVER else others, AWAY)
        if node is not None and self._coordinator:
            self._bench.inject(Leave(trio.current_time(), node, AWAY))

    def _choose(self, candidates: Iterable[str], seconds: float) -> str | None:
        """The first of these nodes that runs, if enough others do until it is back."""
        now, nodes = trio.current_time(), self.observer.nodes
        soon = {step.node for step in self._absences if now <= step.at <= now + seconds}
        staying = {name for name in nodes.awake if name not in soon and not nodes.is_leaving(name)}
        return next((node for node in candidates if node in nodes.awake and len(staying - {node}) >= MIN_NODES), None)


def first_fault(bench: Bench) -> float:
    """The time of the first fault, or from which a crash waits for a hand-off; infinity if there is none."""
    crashes = [crash for each in bench.observer.invariants if isinstance(each, HandOffs) for crash in each.waiting]
    return min((step.at for step in (*bench.plan.steps, *crashes)), default=inf)
