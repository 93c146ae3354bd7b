"""Entities and steps that keep failing do not use more and more memory."""

import sys
import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress

import pytest

from casty_trio import ApplicationError, Backoff, Entity, Workflow, step
from casty_trio.errors import StepFailedError
from casty_trio.testing import TestSystem
from tests.durable.entities.notebooks import Page
from tests.helpers.failing_code import Tensor, only_reference_counts, throw

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Scanner(Entity[Page]):
    def __init__(self, register: Callable[[Tensor], None]) -> None:
        self._register = register

    async def refuse(self) -> None:
        batch = Tensor()
        self._register(batch)
        raise ApplicationError("out of memory")


async def test_refused_call_of_an_entity_frees_its_local_variables(entity_system: TestSystem) -> None:
    alive = weakref.WeakSet[Tensor]()
    entity_system.serve(Scanner, alive.add)
    with only_reference_counts():
        with suppress(ApplicationError):
            await entity_system.entity(Scanner, "a").refuse()
        assert not alive


class Upload(Workflow[None, None]):
    def __init__(self, error: Exception) -> None:
        self._error = error

    @step(attempts=4, backoff=Backoff(0.01, 0.01), on_failure="raise")
    async def write(self) -> None:
        throw(self._error, sys.getrecursionlimit() // 3)

    async def run(self, _: None) -> None:
        with suppress(StepFailedError):
            await self.write()


async def test_traceback_of_an_exception_that_each_attempt_raises_is_bounded(entity_system: TestSystem) -> None:
    error = ConnectionError()
    entity_system.serve(Upload, error)
    await entity_system.workflow(Upload, "a").start(None)
    await entity_system.workflow(Upload, "a").result()
    assert len(list(traceback.walk_tb(error.__traceback__))) <= sys.getrecursionlimit() + 200
