"""One child process, as its node sees it.

Each child is the only worker of a pool of Pebble. The workers of a larger pool share pipes and locks, so one that is killed
at the wrong moment would fail the steps of all others. The pool of anyio cannot replace a worker, and sends results through
standard output, to which C code may write.
"""

import logging
import multiprocessing
import signal
import threading  # noqa: TID251 - only for a lock; it starts no thread
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.process import BaseProcess
from types import SimpleNamespace
from typing import Any, Final

from casty_trio._base.operating_system.forks import withheld_from_forks
from casty_trio._base.validation import import_extra
from casty_trio._workflows.processes import child
from casty_trio._workflows.processes.pickling import load
from casty_trio._workflows.steps.usage import Usage

PROCESS_NAME: Final = "casty_trio step"

CHECK_INTERVAL: Final = 0.1
"""Seconds between two checks whether the process has ended."""

_spawn: Final = multiprocessing.get_context("spawn")  # a fork would copy the locks that the threads of the node hold


class ChildProcess:
    """Runs one function at a time in a process, which the first call starts. `run` and `close` block.

    Attributes:
        runs: the number of attempts that it has run.
        is_killed: whether it can run no further function.
    """

    def __init__(self) -> None:
        self.runs: int = 0
        self.is_killed: bool = False
        self._process: BaseProcess | None = None
        self._pool: Any = None
        self._reports: Any = None
        self._resources = ExitStack()
        self._in_use = threading.Lock()

    def run(self, function: Callable[[], object], record_usage: Callable[[Usage], None]) -> bytes:
        """Return the result of `child.capture` for a function. Meanwhile, pass its log records to the handlers of the node.

        Raises:
            OSError: the process has ended, or cannot start.
        """
        with self._in_use:
            if self._pool is None and not self.is_killed:
                self._start()
            if self._pool is not None and self._is_alive():
                with suppress(EOFError, OSError, RuntimeError):  # from the pipe or from Pebble, if the process has ended
                    future = self._pool.schedule(child.capture, [function])
                    self._read_reports(record_usage)
                    while future.done() or self._is_alive():
                        with suppress(TimeoutError):
                            return bytes(future.result(CHECK_INTERVAL))
                self._kill_all()
        self.close()
        raise ChildProcessError(f"the process of the step has ended {self._describe_end()}")

    def kill(self) -> None:
        """Kill the process, and those that it has started. It does not wait, and any thread may call it."""
        self.is_killed = True
        if self._process is not None and self._process.is_alive():  # otherwise, another process may have its id by now
            self._kill_all()

    def close(self) -> None:
        """Kill the process, wait for its end, and free its pipes and threads."""
        self.kill()
        with self._in_use:
            self.kill()  # it may have been starting
            self._resources.close()
            self._pool = None

    def _start(self) -> None:
        [pebble] = import_extra("process", "pebble")
        self._reports, reports = map(self._resources.enter_context, _spawn.Pipe(duplex=False))
        lifeline, own_end = map(self._resources.enter_context, _spawn.Pipe(duplex=False))
        withheld_from_forks.add(own_end)
        context = SimpleNamespace(Pipe=_spawn.Pipe, RLock=_spawn.RLock, Process=self._create_process)
        self._pool = pebble.ProcessPool(1, initializer=child.set_up, initargs=(reports, lifeline), context=context)
        self._resources.callback(self._pool.join)
        self._resources.callback(self._pool.stop)
        with reports, lifeline:
            self._is_alive()  # Pebble starts a pool at its first use

    def _create_process(self, **options: Any) -> BaseProcess:
        # After the exit code 0, Pebble would start another worker, and never end the task. This error ends the pool.
        if self._process is not None:
            raise ChildProcessError("the process has ended")
        options["name"] = PROCESS_NAME
        self._process = _spawn.Process(**options)
        return self._process

    def _is_alive(self) -> bool:
        return not self.is_killed and bool(self._pool.active)

    def _read_reports(self, record_usage: Callable[[Usage], None]) -> None:
        while self._is_alive() or self._reports.poll():
            if self._reports.poll(CHECK_INTERVAL):
                if (report := load(self._reports.recv_bytes())) is None:
                    return
                kind, *arguments = report
                handle: Callable[..., None] = record_usage if kind == "usage" else _log
                handle(*arguments)

    def _kill_all(self) -> None:
        if self._process is not None and self._process.pid is not None:
            child.kill_group(self._process.pid)
            self._process.kill()

    def _describe_end(self) -> str:
        code = None if self._process is None else self._process.exitcode
        if code is None or code >= 0:
            return f"with exit code {code}"
        return f"by signal {-code} ({signal.strsignal(-code)})"


def _log(fields: dict[str, object], error: BaseException | None) -> None:
    record = logging.makeLogRecord(fields)
    record.exc_info = None if error is None else (type(error), error, error.__traceback__)
    logger = logging.getLogger(record.name)
    if record.levelno > logger.manager.disable:
        logger.handle(record)
