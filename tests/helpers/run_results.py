"""Results of long runs, one JSON document per line. A run can stop after each line and continue later."""

import json
import logging
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

__all__ = ["describe_failure", "keep", "read", "silence"]


def read(path: Path | None) -> list[Any]:
    """All complete lines of a file. An incomplete last line is left out."""
    results = []
    for line in path.read_text(encoding="utf-8").splitlines() if path is not None and path.exists() else []:
        try:
            results.append(json.loads(line))
        except ValueError:
            continue
    return results


def keep(path: Path | None, line: object) -> None:
    """Append a line, if there is a file."""
    if path is not None:
        with path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")


def describe_failure(error: BaseException) -> str:
    """An error and its notes as text."""
    return "\n".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])


@contextmanager
def silence() -> Generator[None]:
    """Disable logging while the block is active, because nodes under faults log many warnings."""
    before = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(before)
