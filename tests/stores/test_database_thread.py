"""The event loop regularly lets the thread of a database have the GIL. The tests count these turns on a virtual clock."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from itertools import pairwise

import anyio
import pytest

from casty_trio._stores import database_thread
from casty_trio._stores.database_thread import DatabaseThread

pytestmark = pytest.mark.anyio

TURNS = 6


class Turns:
    """The waits in which the event loop was blocked without getting a result.

    Attributes:
        times: the time of each wait, on the clock of the event loop.
        timeouts: the real seconds for which each wait was allowed to block.
        enough: is set after `TURNS` waits.
    """

    def __init__(self) -> None:
        self.times: list[float] = []
        self.timeouts: set[float | None] = set()
        self.enough = threading.Event()


@pytest.fixture
def turns(monkeypatch: pytest.MonkeyPatch) -> Turns:
    turns = Turns()

    class RecordingSocket(socket.socket):
        def recv(self, size: int, flags: int = 0, /) -> bytes:
            try:
                return super().recv(size, flags)
            except TimeoutError:
                turns.times.append(anyio.current_time())
                turns.timeouts.add(self.gettimeout())
                if len(turns.times) == TURNS:
                    turns.enough.set()
                raise

    def recording_pair() -> tuple[socket.socket, socket.socket]:
        receiver, sender = socket.socketpair()
        return RecordingSocket(fileno=receiver.detach()), sender

    monkeypatch.setattr(database_thread, "socketpair", recording_pair)
    return turns


@pytest.fixture
def thread(turns: Turns) -> Iterator[DatabaseThread]:
    thread = DatabaseThread()
    yield thread
    thread.stop()


@pytest.mark.usefixtures("autojump_clock")
async def test_late_call_gets_short_turns_at_growing_intervals(thread: DatabaseThread, turns: Turns) -> None:
    """C5."""
    started_at = anyio.current_time()
    with anyio.fail_after(1000):
        assert await thread.call(lambda: turns.enough.wait(10))

    delays = [later - earlier for earlier, later in pairwise([started_at, *turns.times[:TURNS]])]
    assert delays == pytest.approx([0.004, 0.008, 0.016, 0.032, 0.032, 0.032], abs=1e-6)
    assert turns.timeouts == {0.001}


@pytest.mark.usefixtures("autojump_clock")
async def test_next_call_starts_with_the_shortest_interval_again(thread: DatabaseThread, turns: Turns) -> None:
    await thread.call(lambda: turns.enough.wait(10))
    turns.times.clear()
    turns.enough.clear()

    started_at = anyio.current_time()
    await thread.call(lambda: turns.enough.wait(10))
    assert turns.times[0] - started_at == pytest.approx(0.004, abs=1e-6)


@pytest.mark.usefixtures("mock_clock")
async def test_call_ends_without_a_turn_while_the_clock_stands_still(thread: DatabaseThread, turns: Turns) -> None:
    assert await thread.call(lambda: sum(range(1_000_000))) > 0
    assert turns.times == []
