"""Tools for tests of the memory that an exception keeps."""

import gc
import logging
from collections.abc import Generator
from contextlib import contextmanager


class Tensor:
    """Represents a large local variable."""


def throw(error: Exception, depth: int = 0) -> None:
    """Raise ``error`` below ``depth`` further frames."""
    if depth:
        throw(error, depth - 1)
    raise error


@contextmanager
def only_reference_counts() -> Generator[None]:
    """Turn off the garbage collector, and the log, whose captured records would keep the exceptions."""
    logging.disable()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)
