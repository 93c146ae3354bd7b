"""Protects an open database of SQLite from a program that opens, deletes or replaces its files.

SQLite uses POSIX locks. A process loses all its POSIX locks on a file when it closes any descriptor of that file, for
example after copying it. Another process then regards itself as the last user and deletes the log, or as the first user and
resets the index of the log. Later commits would be lost. See section 2.2 of https://sqlite.org/howtocorrupt.html.

- **The locks that last as long as a connection** get a twin: a lock of an open file description (OFD), which only ends with
  its own descriptor. Only Linux has them.
- **The locks of one transaction** cannot have a twin, because it would keep out SQLite itself. So the guard sets a POSIX
  lock of its own before each call. If this lock is gone afterwards and another process uses the database, the call fails.
- **A file that was deleted or replaced** has another inode. The guard checks this before and after each call.

A call that fails here may have taken effect. The system connects again and finds out, as after a lost connection.
"""

import errno
import os
import struct
import sys
import threading  # noqa: TID251 - for the threads of databases, which simulations refuse
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

if sys.platform == "linux":
    import fcntl
else:
    # Only Linux uses `_TwinLock`, but type checkers read it on each system.
    fcntl: Any = None

type Inode = tuple[int, int]
"""The numbers of a device and of a file on it."""


class Bytes(NamedTuple):
    """The range of a lock. The length 0 includes all later bytes."""

    start: int
    length: int


DATABASE_IN_USE: Final = Bytes(0x4000_0002, 510)
"""SQLite's SHARED lock on the database. A connection that gets these bytes alone deletes the log when it is closed."""

INDEX_IN_USE: Final = Bytes(128, 1)
"""SQLite's lock on the file ``-shm``. A new connection that gets this byte alone resets the file."""

WRITING: Final = Bytes(120, 1)
"""SQLite's lock on the file ``-shm`` during a transaction that writes."""

FLOCK: Final = struct.Struct("hhqqi0q")
"""``struct flock`` of Linux: type, origin, start, length and process id."""


class FileGuard:
    """Guards the files of one connection in WAL mode. Create it after the connection has read something.

    A ``with`` block guards one call of the database. It raises a `ConnectionError` if the result cannot be trusted.

    Parameters:
        path: the path of the database, as SQLite reports it.
    """

    def __init__(self, path: str) -> None:
        self._database, self._log, self._index = paths = [path + suffix for suffix in ("", "-wal", "-shm")]
        self._inodes = {each: _inode(each) for each in paths}
        if self._inodes[self._index] is None:
            raise self._stale_index()
        self._locks: list[_TwinLock] = []
        self._probe = Bytes((os.getpid() << 32) + next(_probe_numbers), 1)
        if sys.platform == "linux":
            try:
                self._locks.append(_TwinLock.acquire(self._database, DATABASE_IN_USE))
                self._locks.append(_TwinLock.acquire(self._index, INDEX_IN_USE))
            except OSError as error:
                self.close()
                if error.errno != errno.EINVAL:  # some sandboxes have no OFD locks
                    raise

    def changed_files(self) -> list[str]:
        """The files that were deleted or replaced."""
        return [path for path, inode in self._inodes.items() if _inode(path) != inode]

    def __enter__(self) -> None:
        self._check_files()
        if self._locks:
            self._locks[-1].set_probe(self._probe)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None:
            return

        self._check_files()
        index = self._locks[-1] if self._locks else None
        if index is not None and not index.is_locked(self._probe) and index.is_locked(INDEX_IN_USE):
            raise ConnectionError(
                f"this program has opened and closed {self._index} during a transaction, which has ended SQLite's locks: "
                "make backups with `python -m casty_trio state copy`"
            )

    def check_index(self) -> None:
        """Raise an error if SQLite still uses a file ``-shm`` that was deleted. Call this in a write transaction."""
        # All connections of a process share this file. While an old connection is open, new connections get its deleted
        # file.
        if self._locks and not self._locks[-1].is_locked(WRITING):
            raise self._stale_index()

    def _stale_index(self) -> ConnectionError:
        return ConnectionError(f"{self._index} was deleted or replaced, and this program still has a connection to it")

    def _check_files(self) -> None:
        if changed := self.changed_files():
            raise ConnectionError(f"{changed[0]} was deleted or replaced while the database was open")

    def has_orphaned_log(self) -> bool:
        """Whether this connection's write-ahead log needs a checkpoint, because new connections would miss its commits.

        That is so if only the database file was moved or replaced, or if the file ``-wal`` was deleted. It is False if a new
        file ``-wal`` has content already.
        """
        changed = self.changed_files()
        if self._log not in changed:
            return changed == [self._database]
        with suppress(FileNotFoundError):
            return Path(self._log).stat().st_size == 0
        return True

    def remove_log_of_moved_database(self) -> None:
        """Delete the files ``-wal`` and ``-shm`` if their database was moved or replaced. The log has to be empty.

        Another database at the same path must not share the files with the moved database.
        """
        changed = self.changed_files()
        if self._database in changed:
            for path in {self._log, self._index}.difference(changed):
                Path(path).unlink()

    def release(self) -> None:
        """End the locks, so that the last connection can remove the log. Further calls do nothing."""
        if self._locks:
            self._locks[-1].remove_probe(self._probe)
        while self._locks:
            self._locks.pop().release()

    def close(self) -> None:
        """Release the locks, and close the descriptors that nobody needs. Call this after the connection was closed."""
        self.release()
        _TwinLock.close_unused()


_probe_numbers = count()


def _inode(path: str) -> Inode | None:
    try:
        status = os.stat(path)  # faster than `Path.stat`, and each call of the database needs six
    except FileNotFoundError:
        return None
    return status.st_dev, status.st_ino


class _TwinLock:
    """A shared OFD lock on one file, for all connections of this process.

    Its descriptor stays open while anybody has a lock on the file. Closing it would end the POSIX locks of this process,
    also those of a connection that the program has opened itself.
    """

    _all: Final[dict[tuple[int, Inode | None], _TwinLock]] = {}  # by process, because a child inherits the descriptors
    _mutex: Final = threading.RLock()

    def __init__(self, path: str, place: Bytes) -> None:
        self._descriptor = os.open(path, os.O_RDONLY)
        self._place = place
        self._users = 0

    @classmethod
    def acquire(cls, path: str, place: Bytes) -> _TwinLock:
        with cls._mutex:
            key = os.getpid(), _inode(path)
            lock = cls._all[key] = cls._all.get(key) or cls(path, place)
            lock._call(fcntl.F_OFD_SETLK, fcntl.F_RDLCK, place)
            lock._users += 1
            return lock

    def release(self) -> None:
        with self._mutex:
            self._users -= 1
            if not self._users:
                self._call(fcntl.F_OFD_SETLK, fcntl.F_UNLCK, self._place)

    @classmethod
    def close_unused(cls) -> None:
        with cls._mutex:
            for key, lock in list(cls._all.items()):
                if not (lock._users or lock.is_locked(Bytes(0, 0))):
                    os.close(cls._all.pop(key)._descriptor)

    def is_locked(self, place: Bytes) -> bool:
        """Whether any process, including this one, has another lock on a range of bytes of the file."""
        return bool(self._call(fcntl.F_OFD_GETLK, fcntl.F_WRLCK, place) != fcntl.F_UNLCK)

    def set_probe(self, place: Bytes) -> None:
        """Set a POSIX lock as a probe: if it is gone later, this process has lost the locks of SQLite, too."""
        self._call(fcntl.F_SETLK, fcntl.F_RDLCK, place)

    def remove_probe(self, place: Bytes) -> None:
        self._call(fcntl.F_SETLK, fcntl.F_UNLCK, place)

    def _call(self, command: int, kind: int, place: Bytes) -> int:
        result = fcntl.fcntl(self._descriptor, command, FLOCK.pack(kind, os.SEEK_SET, *place, 0))
        return int(FLOCK.unpack(result)[0])
