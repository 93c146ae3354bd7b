"""Rounds of a chaos test: each forms clusters in every way, and applies every fault to the last one."""

from collections.abc import Awaitable, Callable, Coroutine
from random import Random
from typing import Any, Final, TypeAlias

from tests.cluster.membership.chaos.processes import Processes, processes
from tests.cluster.membership.chaos.steps import NAMES, PATTERNS, Figures, Limits, cut, form, kill, pause

__all__ = ["KINDS", "RunStep", "one_round"]

RunStep: TypeAlias = Callable[[str, Coroutine[Any, Any, Figures]], Awaitable[None]]
"""Runs a step of a kind, and stores its result."""

MAX_PAUSE: Final = 30.0
ON_DOWNED: Final = ("raise", "rejoin")
KINDS: Final = (
    *(f"form: {name}" for name in PATTERNS),
    "kill",
    "kill the leader",
    "kill, and start immediately",
    *(f"stop: {length}" for length in ("short", "middling", "long")),
    *(f"cut: {method}, {on_downed}" for method in ("silent", "reset") for on_downed in ON_DOWNED),
)
"""All kinds of steps."""


async def one_round(seed: int, run_step: RunStep, limits: Limits) -> None:
    """Run each kind of step, in an order that depends on the seed. The value of ``on_downed`` alternates between rounds."""
    rng = Random(seed)
    patterns = list(PATTERNS)
    rng.shuffle(patterns)
    for name in patterns[:-1]:
        async with processes(len(NAMES), seed=rng.getrandbits(32)) as cluster:
            await run_step(f"form: {name}", form(cluster, PATTERNS[name], limits))
    async with processes(len(NAMES), proxied=True, seed=rng.getrandbits(32)) as cluster:
        await _FaultSequence(cluster, patterns[-1], rng, ON_DOWNED[seed % 2], run_step, limits).run()


class _FaultSequence:
    """All faults that are applied to one cluster."""

    def __init__(
        self, cluster: Processes, pattern: str, rng: Random, on_downed: str, run_step: RunStep, limits: Limits
    ) -> None:
        self._cluster, self._name, self._pattern = cluster, pattern, PATTERNS[pattern]
        self._rng, self._on_downed, self._run_step, self._limits = rng, on_downed, run_step, limits

    async def run(self) -> None:
        await self._run_step(
            f"form: {self._name}", form(self._cluster, self._pattern, self._limits, on_downed=self._on_downed)
        )
        for name in self._rng.sample(NAMES, len(NAMES)):
            is_leader = self._cluster.nodes[name].state["leader"] == name
            await self._kill("kill the leader" if is_leader else "kill", name, wait=True)
        await self._kill("kill, and start immediately", self._rng.choice(NAMES), wait=False)
        short, long = self._limits.short, self._limits.long
        await self._pause("short", 1.0, short)
        await self._pause("middling", short, long)
        await self._pause("long", long, max(MAX_PAUSE, long))
        for method in ("silent", "reset"):
            await self._cut(method)

    async def _kill(self, kind: str, name: str, *, wait: bool) -> None:
        step = kill(self._cluster, name, self._pattern, self._limits, wait=wait, on_downed=self._on_downed)
        await self._run_step(kind, step)

    async def _pause(self, length: str, shortest: float, longest: float) -> None:
        seconds, name = self._rng.uniform(shortest, longest), self._rng.choice(NAMES)
        step = pause(self._cluster, name, seconds, self._pattern, self._limits, on_downed=self._on_downed)
        await self._run_step(f"stop: {length}", step)

    async def _cut(self, method: str) -> None:
        minority = self._rng.sample(NAMES, self._rng.choice((1, 2)))
        step = cut(self._cluster, minority, self._pattern, self._limits, reset=method == "reset", on_downed=self._on_downed)
        await self._run_step(f"cut: {method}, {self._on_downed}", step)
