"""Combines the concurrent calls of the store that handles make."""

from collections.abc import Awaitable, Callable

import anyio
import msgspec
from outcome import Error, Outcome, Value

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._durable.engine.store_calls import BatchQueue
from casty_trio.errors import CastyError, StoreUnavailableError


class _Call[A, R](msgspec.Struct, eq=False):
    argument: A
    done: anyio.Event
    result: Outcome[R] | None = None


class BackgroundBatches[A, R]:
    """Calls a function with the arguments of up to ``max_size`` waiting callers, and again after a `StoreUnavailableError`.

    Unlike in `BatchedCalls`, a separate task makes the call. A call of the store cannot be cancelled, so a caller that made
    it could miss its timeout.
    """

    def __init__(self, nursery: ServiceNursery, call: Callable[[list[A]], Awaitable[list[R]]], max_size: int) -> None:
        self._nursery = nursery
        self._call = call
        self._waiting = BatchQueue[_Call[A, R]](id, max_size)
        self._has_task = False

    async def get(self, argument: A) -> R:
        """Wait for the result of one argument. Raises a `StoreUnavailableError` if the store keeps refusing it."""
        call: _Call[A, R] = _Call(argument, anyio.Event())
        self._waiting[call] = 0
        if not self._has_task:
            self._has_task = True
            self._nursery.start_soon(self._run, "calls of workflow handles")
        try:
            await call.done.wait()
        finally:
            self._waiting.pop(call, None)
        assert call.result is not None
        return call.result.unwrap()

    async def _run(self) -> None:
        while self._waiting:
            batch = self._waiting.next_batch()
            try:
                results = await self._call([call.argument for call in batch])
            except StoreUnavailableError as error:
                if self._waiting.failed(batch, error):
                    self._finish(batch[0], Error(StoreUnavailableError(f"the store refuses the call: {error}")))
            except CastyError as error:
                for call in list(self._waiting):
                    self._finish(call, Error(type(error)(*error.args)))
            else:
                self._waiting.succeeded(batch)
                for call, result in zip(batch, results, strict=True):
                    self._finish(call, Value(result))

        self._has_task = False

    def _finish(self, call: _Call[A, R], result: Outcome[R]) -> None:
        self._waiting.pop(call, None)
        call.result = result
        call.done.set()
