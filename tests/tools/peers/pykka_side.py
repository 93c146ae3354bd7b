"""The statements about pykka, run on pykka."""

import importlib
import threading
from collections.abc import Iterator
from typing import Any

import pytest

pykka: Any = importlib.import_module("pykka")  # type checkers may run without it


class Counter(pykka.ThreadingActor):  # type: ignore[misc] # the base class is Any
    def __init__(self, total: int = 0, log: list[object] | None = None) -> None:
        super().__init__()
        self.total = total
        self._log = [] if log is None else log

    def on_start(self) -> None:
        self._log.append("start")

    def on_stop(self) -> None:
        self._log.append("stop")

    def on_failure(self, exception_type: type[BaseException], *_: object) -> None:
        self._log.append(exception_type)

    def on_receive(self, message: int) -> int:
        return self.add(message)

    def add(self, amount: int) -> int:
        self.total += amount
        self._log.append(amount)
        return self.total

    def add_later(self, amount: int) -> int:
        self.actor_ref.proxy().add.defer(amount)
        return self.total

    def wait(self, event: threading.Event) -> None:
        event.wait(10)

    def fail(self) -> None:
        raise KeyError


@pytest.fixture(autouse=True)
def stop_all() -> Iterator[None]:
    yield
    pykka.ActorRegistry.stop_all()


def test_start_and_call() -> None:
    counter = Counter.start(5).proxy()
    assert counter.add(1).get() == 6


def test_call_without_waiting() -> None:
    counter = Counter.start().proxy()
    assert counter.add.defer(1) is None
    assert counter.add(0).get() == 1


def test_call_to_itself() -> None:
    counter = Counter.start().proxy()
    assert counter.add_later(1).get() == 0
    assert counter.add(0).get() == 1


def test_waiting_call_after_its_timeout() -> None:
    counter = Counter.start().proxy()
    event = threading.Event()
    counter.wait(event)
    with pytest.raises(pykka.Timeout):
        counter.add(1).get(timeout=0.1)
    event.set()
    assert counter.add(0).get() == 1


def test_on_receive() -> None:
    assert Counter.start(5).ask(1) == 6


def test_start_and_stop_hooks() -> None:
    log: list[object] = []
    Counter.start(0, log).stop()
    assert log == ["start", "stop"]


def test_on_failure() -> None:
    log: list[object] = []
    ref = Counter.start(0, log)
    ref.proxy().fail.defer()
    assert ref.actor_stopped.wait(10)  # nothing restarts it
    for thread in threading.enumerate():
        if thread.name.startswith("Counter"):
            thread.join()
    assert log == ["start", KeyError]


def test_lookup() -> None:
    ref = Counter.start()
    assert pykka.ActorRegistry.get_by_class(Counter) == [ref]


def test_stop_with_waiting_calls() -> None:
    log: list[object] = []
    ref = Counter.start(0, log)
    event = threading.Event()
    ref.proxy().wait(event)
    ref.tell(1)
    threading.Timer(0.1, event.set).start()
    ref.stop()
    assert log == ["start", 1, "stop"]


def test_stop_all() -> None:
    log: list[object] = []
    Counter.start(0, log).tell(1)
    pykka.ActorRegistry.stop_all()
    assert log == ["start", 1, "stop"]


def test_exception_of_a_call() -> None:
    counter = Counter.start(5).proxy()
    with pytest.raises(KeyError):
        counter.fail().get()
    assert counter.add(0).get() == 5


def test_threads() -> None:
    event = threading.Event()
    Counter.start().proxy().wait(event)
    assert Counter.start().proxy().add(1).get(timeout=5) == 1
    event.set()


def test_attributes_of_a_proxy() -> None:
    counter = Counter.start().proxy()
    counter.total = 7
    assert counter.total.get() == 7


def test_synchronous_code() -> None:
    assert Counter.start().proxy().add(1).get() == 1
