"""pydantic-ai calls sync functions in threads, but ``run`` has none. So instructions, validators and hooks run inline."""

from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager
from typing import Any, cast

from pydantic_ai import Agent


class _InlineExecutor(Executor):
    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future = Future[T]()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:  # noqa: BLE001 - the caller gets it from the future
            future.set_exception(error)
        return future


def without_threads() -> AbstractContextManager[None]:
    return Agent.using_thread_executor(_InlineExecutor())


def with_threads() -> AbstractContextManager[None]:
    """Return a block in which pydantic-ai runs sync functions in anyio's threads again.

    A step needs it, because it inherits the context of ``run``, where they are called inline.
    """
    return Agent.using_thread_executor(cast("Executor", None))
