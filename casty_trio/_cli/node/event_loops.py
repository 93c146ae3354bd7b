"""The event loops of ``python -m casty_trio node --loop``."""

from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from casty_trio._base.validation import import_extra

LOOPS: Final = ("trio", "asyncio", "uvloop")


def run_on[T](loop: str, program: Callable[[], Awaitable[T]]) -> T:
    """Run a program on one of the `LOOPS`, and return its result.

    Raises:
        SettingsError: uvloop is not installed.
    """
    if loop != "uvloop":
        return anyio.run(program, backend=loop)
    (uvloop,) = import_extra("uvloop", "uvloop")
    return anyio.run(program, backend="asyncio", backend_options={"loop_factory": uvloop.new_event_loop})
