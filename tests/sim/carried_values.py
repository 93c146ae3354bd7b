"""Gives each numbered message its own carried value, and checks it at the receiver. It draws no random numbers."""

from collections import Counter
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Final

from casty_trio import Carried
from casty_trio._base.carried_values import NO_VALUES, carrying
from tests.helpers.fault_plans.observer import Invariant

LABEL: Final = Carried("label", str)


def label_of(number: int) -> str | None:
    """Every fifth message has no value, because a value would replace one that has leaked."""
    return f"message {number}" if number % 5 else None


@contextmanager
def sending(number: int) -> Generator[None]:
    """Let the block carry only the value of this message, also if an actor sends it while it handles another one."""
    with carrying(NO_VALUES):
        if (label := label_of(number)) is not None:
            LABEL.set(label)
        yield


class OwnValues(Invariant):
    """A message has the value of its sender. The start, the end, the timers and the tasks of an actor have none."""

    name = "L44 carried values"

    def __init__(self) -> None:
        self._figures = Counter[str]()

    def check_message(self, number: int, node: str) -> None:
        """The number 0 stands for a message without a sender, such as that of a timer."""
        self._figures["checks of a carried value"] += label_of(number) is not None
        if LABEL.get(None) != label_of(number):
            self.fail(f"message {number} carries {LABEL.get(None)!r} instead of {label_of(number)!r}", node)

    def check_none(self, place: str, node: str) -> None:
        self._figures[f"checks that {place} carries no value"] += 1
        if LABEL.get(None) is not None:
            self.fail(f"{place} carries {LABEL.get()!r}", node)

    def report(self) -> Mapping[str, float]:
        return self._figures
