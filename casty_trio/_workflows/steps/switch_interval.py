"""Shortens Python's switch interval while steps run in threads.

The event loop and the thread of the store release the GIL for each system call. If a step computes in Python, they wait
for a whole switch interval to get it back, and one call of an entity has many such waits.

The interval belongs to the process, so all nodes share this state. Only its value shows who has set it: a program that sets
Python's default has set nothing.
"""

import os
import sys
import threading  # noqa: TID251 - only for a lock; it starts no thread
from typing import Final

DEFAULT_MICROSECONDS: Final = 5000

SHORT_MICROSECONDS: Final = 247
"""A shorter interval takes more time from the step. The number is odd, so that no program sets the same by chance."""

_lock: Final = threading.Lock()
_open_blocks: Final[set[object]] = set()


class ShortSwitchInterval:
    """The interval is short while any such block is open, unless the program has set one.

    Enter it in the thread of the step, which may outlive its attempt and its node.
    """

    def __enter__(self) -> None:
        with _lock:
            _open_blocks.add(self)
            _replace(DEFAULT_MICROSECONDS, SHORT_MICROSECONDS)

    def __exit__(self, *exc_info: object) -> None:
        with _lock:
            _open_blocks.discard(self)  # it is missing after a fork
            if not _open_blocks:
                _replace(SHORT_MICROSECONDS, DEFAULT_MICROSECONDS)


def _replace(expected: int, new: int) -> None:
    # Python keeps whole microseconds, so the float that it returns may differ from the one that was set.
    if round(sys.getswitchinterval() * 1e6) == expected:
        sys.setswitchinterval(new / 1e6)


def _reset_in_fork() -> None:
    """Restore the interval in a forked process, which has neither the nodes nor the other threads of its parent."""
    _open_blocks.clear()
    _replace(SHORT_MICROSECONDS, DEFAULT_MICROSECONDS)
    _lock.release()


if hasattr(os, "register_at_fork"):  # not on Windows, which has no fork
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_reset_in_fork)
