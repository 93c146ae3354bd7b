"""Threads share the message classes of an `Actor` class, which are created at their first use."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from casty_trio import Actor
from casty_trio._wire.serialization.types import method_calls
from casty_trio._wire.serialization.types.type_names import set_wire_name


def test_threads_that_first_use_a_method_together_get_one_class(monkeypatch: pytest.MonkeyPatch) -> None:
    class Room(Actor):
        async def join(self) -> None: ...

    together = threading.Barrier(2, timeout=30)

    def name_together(cls: type, name: str) -> None:
        together.wait()
        set_wire_name(cls, name)

    monkeypatch.setattr(method_calls, "set_wire_name", name_together)
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(method_calls.methods_of(Room).call_class, ["join", "join"])
    assert first is second
