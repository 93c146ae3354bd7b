"""The work of `local` on pykka, whose actors are threads.

python -m tests.tools.bench.programs.pykka_local [methods]
"""

import importlib
import sys
from dataclasses import dataclass
from typing import Any

from tests.tools.bench.programs.measuring import (
    PEER_ASKS,
    PEER_TELLS,
    WARM_UP,
    Result,
    check,
    print_result,
    timed,
)

pykka: Any = importlib.import_module("pykka")  # type checkers may run without it


@dataclass(frozen=True)
class Add:
    amount: int


@dataclass(frozen=True)
class Get:
    pass


class Counter(pykka.ThreadingActor):  # type: ignore[misc] # the base class is Any
    def __init__(self) -> None:
        super().__init__()
        self.total = 0

    def add(self, amount: int) -> None:
        self.total += amount

    def get(self) -> int:
        return self.total

    def on_receive(self, message: Add | Get) -> int | None:
        match message:
            case Add(amount):
                self.total += amount
                return None
            case Get():
                return self.total


def messages(result: Result) -> None:
    ref = Counter.start()
    for _ in range(WARM_UP):
        ref.tell(Add(1))
    check(ref.ask(Get()), WARM_UP)
    with timed(result, "tell_per_s", PEER_TELLS):
        for _ in range(PEER_TELLS):
            ref.tell(Add(1))
        check(ref.ask(Get()), WARM_UP + PEER_TELLS)
    with timed(result, "ask_per_s", PEER_ASKS):
        for _ in range(PEER_ASKS):
            ref.ask(Get())


def methods(result: Result) -> None:
    proxy = Counter.start().proxy()
    for _ in range(WARM_UP):
        proxy.add(1).get()
    with timed(result, "tell_per_s", PEER_TELLS):
        for _ in range(PEER_TELLS):
            proxy.add.defer(1)
        check(proxy.get().get(), WARM_UP + PEER_TELLS)
    with timed(result, "ask_per_s", PEER_ASKS):
        for _ in range(PEER_ASKS):
            proxy.get().get()


if __name__ == "__main__":
    measured: Result = {}
    try:
        (methods if sys.argv[1:] == ["methods"] else messages)(measured)
    finally:
        pykka.ActorRegistry.stop_all()
    print_result(measured)
