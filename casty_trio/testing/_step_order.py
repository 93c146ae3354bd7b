"""Decides the order in which concurrent steps end in `check_workflow`.

An attempt that has its outcome is *held*. When nothing else can happen, the node releases one of the held attempts. So the
order depends neither on the scheduler nor on a crash, and another run can repeat it or change it.
"""

import reprlib
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import anyio

from casty_trio._workflows.steps.attempts import Attempt

SLOW_AFTER: Final = 20.0
"""Virtual seconds after which the check stops waiting for a running step. Such a step may run until it is cancelled."""


@dataclass(eq=False)
class TrackedAttempt:
    """A running attempt of a step.

    Attributes:
        place: the name of its workflow, and the number of its operation.
        seconds: the time until it had its outcome; None before.
    """

    step: Attempt
    place: tuple[str, int]
    started: float = field(default_factory=anyio.current_time)
    seconds: float | None = None
    released: anyio.Event = field(default_factory=anyio.Event)

    def describe(self) -> str:
        work = self.step.work
        arguments = {} if work.method is None else work.method.decode_arguments(work.arguments, stored=True)
        return f"{self.step.name}({', '.join(f'{name}={reprlib.repr(value)}' for name, value in arguments.items())})"

    @property
    def is_held(self) -> bool:
        return self.seconds is not None and not self.released.is_set()

    @property
    def is_slow(self) -> bool:
        return self.seconds is None and anyio.current_time() - self.started > SLOW_AFTER


class Choice(NamedTuple):
    """A moment at which several finished steps could return next.

    ``options`` is their number, and ``points`` counts the earlier moments at which the run could have crashed.
    """

    options: int
    points: int


class StepOrder:
    """Chooses and records the order in which concurrent steps return in one run of `check_workflow`.

    Parameters:
        picks: for each moment at which several finished steps could return, the index of the one that does. 0 is the fastest
            step, and the default when the picks are used up.
        follows: the attempts of an earlier run. Their order has priority.

    Attributes:
        ended: the attempts that have returned, in order.
        choices: the moments so far at which several steps could return.
    """

    def __init__(self, picks: tuple[int, ...] = (), follows: Sequence[TrackedAttempt] = ()) -> None:
        self.picks: tuple[int, ...] = picks
        self.ended: list[TrackedAttempt] = []
        self.choices: list[Choice] = []
        self._ranks = {attempt.step.call_id: rank - len(follows) for rank, attempt in enumerate(follows)}

    def release_one(self, held: Sequence[TrackedAttempt], points: int) -> None:
        ordered = sorted(held, key=lambda each: (self._ranks.get(each.step.call_id, 0), each.seconds, each.place))
        pick = 0
        if len(held) > 1:
            pick = self.picks[len(self.choices)] % len(held) if len(self.choices) < len(self.picks) else 0
            self.choices.append(Choice(len(held), points))
        self.ended.append(ordered[pick])
        ordered[pick].released.set()

    @property
    def first_new_point(self) -> int:
        """The index of the first crash point that has to be tested with this order of steps.

        Points with a lower index come before the last choice in ``picks``. They are tested with the `StepOrder` whose
        `variations` produced this order.
        """
        return max((choice.points for choice in self.choices[: len(self.picks)]), default=0)

    def variations(self) -> Iterator[tuple[int, ...]]:
        """Yield further orders of steps to test, each as the ``picks`` argument of a new `StepOrder`.

        ``picks`` has one index for each time that several finished steps could return next. Index 0 selects the fastest
        step. Each yielded tuple consists of ``self.picks``, any number of zeros, and one index above 0.
        """
        for place in range(len(self.picks), len(self.choices)):
            for pick in reversed(range(1, self.choices[place].options)):
                yield (*self.picks, *[0] * (place - len(self.picks)), pick)


class RunningAttempts:
    """The step attempts of one node in `check_workflow`: those that run, and finished ones whose return the check delays."""

    def __init__(self) -> None:
        self._attempts: list[TrackedAttempt] = []
        self._changed = anyio.Event()

    def __iter__(self) -> Iterator[TrackedAttempt]:
        return iter(self._attempts)

    @property
    def held(self) -> list[TrackedAttempt]:
        return [each for each in self._attempts if each.is_held]

    @contextmanager
    def track(self, attempt: TrackedAttempt) -> Generator[None]:
        self._attempts.append(attempt)
        try:
            yield
        finally:
            self._attempts.remove(attempt)
            self._notify()

    async def hold(self, attempt: TrackedAttempt) -> None:
        attempt.seconds = round(anyio.current_time() - attempt.started, 3)
        self._notify()
        await attempt.released.wait()

    async def wait_for_change(self) -> None:
        """Wait until the function of any step finishes, or any attempt ends."""
        await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = anyio.Event()
