"""Asks that meet an outage of the store in real time."""

from collections.abc import Generator
from contextlib import contextmanager
from unittest.mock import patch

from casty_trio._durable.engine import store_outage

MARGIN = 20.0


@contextmanager
def timeout_that_fails_after(seconds: float) -> Generator[float]:
    """Yields a timeout with which an ask gets its `StoreUnavailableError` after ``seconds``.

    Usually, that error comes just before the deadline. A pause of the process can skip that moment, and the ask times out.
    """
    with patch.object(store_outage, "FAIL_EARLY", MARGIN):
        yield seconds + MARGIN
