"""The formats of ``node --log-format``."""

import json
import logging
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

from casty_trio._base.logs import library_logger

LOG_FORMATS: Final = ("text", "json")

_USUAL: Final = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime"})


class JsonFormatter(logging.Formatter):
    """Writes a record as one line of JSON, together with its extra attributes, such as ``node`` or ``actor``."""

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        line: dict[str, object] = {"time": time, "level": record.levelname, "logger": record.name}
        line["message"] = record.getMessage()
        if text := record.exc_text or (record.exc_info and self.formatException(record.exc_info)):
            line["exception"] = text
        if record.stack_info:
            line["stack"] = record.stack_info
        extra = {key: value for key, value in vars(record).items() if key not in _USUAL and key not in line}
        return json.dumps(line | extra, default=str, skipkeys=True)


def set_up_logging(log_format: str) -> Callable[[str], object]:
    """Set up logging in the format "text" or "json".

    The log goes to standard error, unless the program has added handlers. With "json", those get the JSON format, too.

    Returns:
        A function that prints a line to standard output. With "json", the function logs the line instead.
    """
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    for library in ("azure", "httpx"):  # they log each request
        logging.getLogger(library).setLevel(logging.WARNING)
    if log_format == "text":
        return _print
    logging.captureWarnings(True)
    for handler in logging.root.handlers:
        handler.setFormatter(JsonFormatter())
    return library_logger("node").info  # log collectors also read standard output, and expect JSON in it


def _print(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
