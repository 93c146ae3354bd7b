"""The wait for the thread of a database: its time limit, and the turns in which the thread gets the GIL."""

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import anyio
import pytest

from casty_trio._stores import database_thread
from casty_trio._stores.database_thread import DatabaseConnection, DatabaseThread, NoReplyError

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


class SilentCall:
    """A `SentCall` whose database replies only when the test lets it."""

    is_sent = True

    def __init__(self, silent: socket.socket) -> None:
        self.socket = silent.fileno()
        self.may_end, self.has_ended = threading.Event(), threading.Event()

    def poll(self) -> bool:
        return False

    def result(self) -> None:
        self.may_end.wait(10)
        self.has_ended.set()


@pytest.fixture
def silent_call() -> Iterator[SilentCall]:
    silent, other_end = socket.socketpair()
    with silent, other_end:
        yield SilentCall(silent)


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize(("shield", "seconds"), [(True, 15), (False, 1)])
async def test_thread_ends_a_sent_call_after_its_caller_has_stopped_waiting(
    thread: DatabaseThread, silent_call: SilentCall, shield: bool, seconds: float
) -> None:
    """A cancelled writer waits until the timeout, and a cancelled reader does not."""
    started_at = anyio.current_time()
    with anyio.move_on_after(1), suppress(NoReplyError):
        await thread.finish(silent_call, 15, shield=shield)

    assert anyio.current_time() - started_at == pytest.approx(seconds)
    silent_call.may_end.set()
    assert silent_call.has_ended.wait(10)


@pytest.mark.usefixtures("autojump_clock")
async def test_cancelled_writer_waits_for_the_thread_until_the_timeout(
    thread: DatabaseThread, silent_call: SilentCall
) -> None:
    started_at = anyio.current_time()
    with anyio.move_on_after(0.1), pytest.raises(NoReplyError):
        await thread.call(silent_call.result, 0.2, shield=True)

    assert anyio.current_time() - started_at == pytest.approx(0.2)
    silent_call.may_end.set()


async def test_timeout_of_the_called_function_leaves_the_connection_open() -> None:
    def time_out(connected: object) -> None:
        raise TimeoutError("of the driver")

    connection = DatabaseConnection[Any]("SQL", lambda read_only: SimpleNamespace(close=list), 10)
    await connection.open(id)
    with pytest.raises(TimeoutError, match="of the driver"):
        await connection.run(time_out)
    assert await connection.run(lambda connected: "open") == "open"
    await connection.close()
