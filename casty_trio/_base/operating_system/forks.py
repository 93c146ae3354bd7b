"""Keeps a forked process from using the systems, open files and signal handlers of its parent."""

import os
import signal
import threading
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import ClassVar, Protocol
from weakref import WeakSet


class ThreadOwned(Protocol):
    """A running system or client. Only the thread that has entered its ``async with`` block may use it."""

    def refuse_threads(self) -> None:
        """Make all further calls raise an error, in any thread. Called in the child process after a fork."""


entered: WeakSet[ThreadOwned] = WeakSet()
"""The systems and clients of this process. After a fork, their copies in the child process refuse all calls."""


def _refuse_copies() -> None:
    for each in list(entered):
        each.refuse_threads()


class OpenFile(Protocol):
    """A file or a socket."""

    def fileno(self) -> int: ...


withheld_from_forks: WeakSet[OpenFile] = WeakSet()
"""The listeners and lock files that a forked process must not keep open.

The worker of a process pool outlives a killed node. It would hold the node's ports and locks, so no new node could start.
"""


def _drop_withheld_files() -> None:
    for each in list(withheld_from_forks):
        # The descriptor is replaced, not closed: its object closes it later, when another file could have its number.
        with suppress(OSError, ValueError), Path(os.devnull).open("rb") as nothing:  # the errors of a closed file
            os.dup2(nothing.fileno(), each.fileno(), inheritable=False)
    withheld_from_forks.clear()


class _ForkSignals:
    """The fork hooks of `default_signals_in_forks`."""

    numbers: ClassVar[list[int]] = []  # once for each open block
    forking = threading.local()  # several threads may fork concurrently

    @classmethod
    def block(cls) -> None:
        # Python would drop a signal that reaches the child before `reset`, and a pool would wait for this child forever.
        numbers = set(cls.numbers)
        cls.forking.blocked = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    @classmethod
    def unblock(cls) -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, cls.forking.blocked)

    @classmethod
    def reset(cls) -> None:
        if cls.numbers:
            signal.set_wakeup_fd(-1)  # the event loop of the parent would take the signals of the child for its own
        for number in cls.numbers:
            if callable(signal.getsignal(number)):  # an ignored signal stays ignored, as in a spawned process
                signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        cls.numbers = []
        cls.unblock()


@contextmanager
def default_signals_in_forks(numbers: Sequence[int] = (signal.SIGINT, signal.SIGTERM)) -> Generator[None]:
    """Give the default handlers of these signals to each process that is forked during the block.

    `multiprocessing` ends its processes with SIGTERM. An inherited handler would keep them alive, and stop the parent.
    """
    registered = _ForkSignals.numbers
    registered.extend(numbers)
    try:
        yield
    finally:
        for number in numbers:
            registered.remove(number)


if hasattr(os, "register_at_fork"):  # not on Windows, which has no fork
    os.register_at_fork(after_in_child=_refuse_copies)
    os.register_at_fork(after_in_child=_drop_withheld_files)
    os.register_at_fork(before=_ForkSignals.block, after_in_parent=_ForkSignals.unblock, after_in_child=_ForkSignals.reset)
