"""The functions that a child process runs for its node: `set_up` once, and then `prepare` and `call` for each attempt.

The child sends its log records and its usage through a pipe as they arise, so a crash loses none of them.
"""

import faulthandler
import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from contextvars import copy_context
from importlib import import_module
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

from casty_trio._base.env import RealEnv, start_thread
from casty_trio._base.failure_guards import replace_exit
from casty_trio._base.operating_system.forks import default_signals_in_forks, withheld_from_forks
from casty_trio._workflows.loop.workflow_loop import LoopMistake
from casty_trio._workflows.processes.pickling import dump, load
from casty_trio._workflows.processes.stand_ins import ContextStandIn, ContextValues


class NodeConfiguration(NamedTuple):
    """The configuration that a child copies from its node.

    Attributes:
        levels: the levels of the loggers, by name.
        databases: the names of Django's databases, which a test runner changes; None if Django is not set up.
    """

    levels: dict[str, int]
    databases: dict[str, object] | None

    @classmethod
    def read(cls) -> NodeConfiguration:
        levels = {logger.name: logger.level for logger in _all_loggers() if logger.level or logger is logging.root}
        if "django.apps" not in sys.modules or not sys.modules["django.apps"].apps.ready:
            return cls(levels, None)
        return cls(levels, {alias: each["NAME"] for alias, each in import_module("django.db").connections.settings.items()})


class _Reports(logging.Handler):
    """Sends log records and usage to the node. None marks the end of a function."""

    pipe: Connection
    process: int

    def send(self, report: object) -> None:
        pickled = dump(report, "a log record")
        assert self.lock is not None  # each handler has one
        with self.lock:
            self.pipe.send_bytes(pickled)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if os.getpid() != self.process:  # the writes of a fork could end up inside ours
                sys.stderr.write(f"{self.format(record)}\n")
                return
            fields = {name: _picklable(value) for name, value in vars(record).items() if name not in ("args", "exc_info")}
            error = record.exc_info[1] if record.exc_info else None
            self.send(("log", fields | {"msg": record.getMessage()}, error))
        except Exception:  # noqa: BLE001 - as in every handler
            self.handleError(record)


_reports: Final = _Reports()
_until_exit: Final = ExitStack()


def set_up(reports: Connection, lifeline: Connection) -> None:
    """Detach this process from the signals of its node, and tie its life to the node's end of the pipe ``lifeline``."""
    _reports.pipe = reports
    _reports.process = os.getpid()
    faulthandler.enable()
    # systemd signals every process of a service. With SIG_IGN, the programs that a step starts would ignore signals, too.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda _number, _frame: None)  # noqa: TID251 - no system runs here
    _until_exit.enter_context(default_signals_in_forks())
    if sys.platform != "win32":
        os.setsid()
        os.set_inheritable(reports.fileno(), False)
        withheld_from_forks.add(reports)
    if sys.platform == "linux":
        # The kernel itself kills the process group when the pipe closes, so a step that holds the GIL cannot delay that.
        # `PR_SET_PDEATHSIG` would miss grandchildren, and would fire when the starting thread ends.
        fcntl = import_module("fcntl")
        fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)

    def end_with_node() -> None:
        with suppress(EOFError, OSError):
            lifeline.recv_bytes()
        kill_group(os.getpid())
        os._exit(1)

    start_thread(end_with_node, "casty_trio lifeline")


def kill_group(process: int) -> None:
    """Kill a child that has called `set_up`, and the processes that it has started. Windows has no such groups."""
    if sys.platform != "win32":
        with suppress(OSError):  # all have ended
            os.killpg(process, signal.SIGKILL)


def capture(function: Callable[[], object]) -> bytes:
    """Call a function, and return its result and its exception as a pickled pair."""
    try:
        return dump((function(), None), "the result")
    except BaseException as error:  # noqa: BLE001 - the node raises it
        return dump((None, replace_exit(error, ignores_ctrl_c=True)), "the exception")
    finally:
        with suppress(OSError, ValueError):  # nobody reads the output any more
            sys.stdout.flush()
        _reports.send(None)


def prepare(node: NodeConfiguration, function: bytes) -> None:
    """Set Django up, import the modules of a pickled function, and send all log records to the node."""
    if node.databases is not None and not import_module("django.apps").apps.ready:
        settings = import_module("django.conf").settings
        if settings.configured or "DJANGO_SETTINGS_MODULE" in os.environ:
            for alias in node.databases.keys() & settings.DATABASES.keys():
                settings.DATABASES[alias]["NAME"] = node.databases[alias]
            import_module("django").setup()

    load(function)

    # The node also has the handlers that these imports have added, so they would emit each record twice.
    for logger in _all_loggers():
        logger.handlers = [_reports] if logger is logging.root else []
        logger.propagate = True
        logger.disabled = False
    for name, level in node.levels.items():
        logging.getLogger(name).setLevel(level)

    # Sentry sees records without a handler, here and again in the node. The names depend on its version.
    for name in ("ignore_logger", "ignore_logger_for_events", "ignore_logger_for_sentry_logs"):
        if ignore := getattr(sys.modules.get("sentry_sdk.integrations.logging"), name, None):
            ignore("*")


def call(values: ContextValues, function: bytes) -> object:
    return ContextStandIn(values, RealEnv(), lambda usage: _reports.send(("usage", usage))).call(
        copy_context(), load(function)
    )


def _all_loggers() -> list[logging.Logger]:
    named = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(each for each in named if isinstance(each, logging.Logger))]


def _picklable(value: object) -> object:
    if not isinstance(value, str | int | float | None):
        try:
            load(dump(value, "a field of a log record"))
        except Exception, LoopMistake:  # noqa: BLE001 - `extra=` may have any object
            return repr(value)
    return value
