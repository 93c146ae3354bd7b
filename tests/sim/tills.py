"""The entities of the simulated runs of `tests.sim.methods`: tills that sell, and stocks from which they take.

Each change has a label of its own, such as ``sale 7``. The number in the label decides what the method does, so that the
invariants can compute what the store has to contain.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol

import trio

from casty_trio import ApplicationError, Entity, Passivation

TILLS: Final = ("a", "b", "c", "d")
STOCKS: Final = ("tea", "cake")
PHASES: Final = 3

Ending = Literal["returns", "refuses", "fails once", "fails"]


def number_of(label: str) -> int:
    return int(label.split()[1])


def ending_of(label: str) -> Ending:
    """How the method of a till ends, after it has changed its state, sent its messages and called a stock."""
    kind, rest = label.split()[0], number_of(label) % 7
    if kind == "sale":
        return "refuses" if rest == 1 else "fails once" if rest in (2, 3) else "fails" if rest == 4 else "returns"
    return "refuses" if rest == 5 and kind == "copy" else "fails once" if rest == 6 else "returns"


def messages_of(label: str) -> list[str]:
    """The labels of the tell and the timer that follow from a change of a till."""
    kind, number = label.split()[0], number_of(label)
    every = {"sale": {"copy": 2, "reminder": 3}, "close": {"copy": 1}}.get(kind, {})
    return [f"{name} {number}" for name, step in every.items() if number % step == 0]


def events_of(label: str) -> list[Line]:
    """The events of a change of a till: none, one or two."""
    return [Line(label, part) for part in range((1, 2, 1, 0, 1)[number_of(label) % 5])]


def is_sold_out(label: str) -> bool:
    return number_of(label) % 11 == 0


@dataclass
class Book:
    """The labels of the changes since the last deletion, and an indexed field that changes with each of them."""

    labels: list[str] = field(default_factory=list)
    phase: int = 0


@dataclass(frozen=True)
class Line:
    label: str
    part: int


class RefusedError(ApplicationError):
    """Contains the number of the run, so a repeat that runs again has another error."""


class PlannedBugError(Exception):
    pass


class Witness(Protocol):
    """Learns what the runs of methods see, also those that are never committed."""

    runs: Counter[tuple[str, str]]

    def method_started(self, kind: str, entity_id: str, state: Book) -> None: ...
    def took(self, label: str, reply: object) -> None: ...


class Recorder(Entity[Book], num_shards=6, timeout=8, passivation=Passivation(idle=3.0)):
    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    def _start_method(self, label: str) -> int:
        """Add a label to the state. Returns how often a method has started for it."""
        kind = type(self).__name__
        self._witness.runs[kind, label] += 1
        self.state.labels.append(label)
        self.state.phase = len(self.state.labels) % PHASES
        return self._witness.runs[kind, label]


class Stock(Recorder):
    async def take(self, label: str) -> int:
        run = self._start_method(label)
        if is_sold_out(label):
            raise RefusedError(run)
        return len(self.state.labels)


class Till(Recorder, index=["phase"]):
    async def record(self, label: str) -> int:
        """The method of calls, tells and timers. Returns the number of labels."""
        self._witness.method_started(type(self).__name__, self.ctx.id, self.state)
        run = self._write(label)
        await self._take(label)
        if number_of(label) % 4 == 0:
            await self._take(f"{label} again")
        await trio.sleep((0.0, 0.0, 0.1, 0.0, 0.0, 0.6)[number_of(label) % 6])
        return self._end(label, run)

    async def note(self, label: str) -> int:
        """As `record`, without a stock. It has no ``await``, so its calls share their commits."""
        return self._end(label, self._write(label))

    def _write(self, label: str) -> int:
        run = self._start_method(label)
        self._send(label)
        for line in events_of(label):
            self.ctx.emit(line)
        return run

    def _end(self, label: str, run: int) -> int:
        ending = ending_of(label)
        if ending == "refuses":
            raise RefusedError(run)
        if ending == "fails" or (ending == "fails once" and run == 1):
            raise PlannedBugError(label)
        return len(self.state.labels)

    async def close(self, label: str) -> int:
        self._start_method(label)
        self._send(label)
        self.ctx.delete()
        return len(self.state.labels)

    def _send(self, label: str) -> None:
        following = self.ctx.entity(Till, TILLS[TILLS.index(self.ctx.id) - 1])
        for message in messages_of(label):
            if message.startswith("copy"):
                self.ctx.tell(following.record, message)
            else:
                self.ctx.schedule(message, 2.0, self.record, message)

    async def _take(self, label: str) -> None:
        stock = self.ctx.entity(Stock, STOCKS[number_of(label) % 9 % 2], call_timeout=4.0)
        try:
            self._witness.took(label, await stock.take(label))
        except RefusedError as error:
            self._witness.took(label, error.args)
