"""Python's switch interval is short while a step runs in a thread. The tests run in real time."""

import os
import sys
import threading
from contextlib import asynccontextmanager

import anyio
import pytest

from casty_trio import Workflow, job, step
from casty_trio.errors import StepFailedError
from casty_trio.testing import TestSystem
from tests.helpers.real_processes import until

pytestmark = pytest.mark.anyio

DEFAULT = 0.005


@pytest.fixture(autouse=True)
def default_interval(monkeypatch):
    monkeypatch.setattr(
        "casty_trio._workflows.steps.switch_interval._open_blocks", set()
    )  # other tests leave threads behind
    sys.setswitchinterval(DEFAULT)
    yield
    sys.setswitchinterval(DEFAULT)


@job
def in_thread() -> float:
    return sys.getswitchinterval()


@job
async def in_loop() -> float:
    return sys.getswitchinterval()


@job
def in_fork() -> bool:
    if not (child := os.fork()):
        os._exit(sys.getswitchinterval() != DEFAULT)
    return os.waitpid(child, 0)[1] == 0


async def run(function):
    async with TestSystem() as system:
        system.serve(function)
        return await (await system.job(function).start()).result()


class Blocker(Workflow[bool, None]):
    def __init__(self, has_started, may_end):
        self.has_started = has_started
        self.may_end = may_end

    @step
    def block(self) -> None:
        self.has_started.set()
        self.may_end.wait(60)

    @step(timeout=0.05, attempts=1, on_failure="raise")
    def overrun(self) -> None:
        self.has_started.set()
        self.may_end.wait(60)

    async def run(self, times_out: bool) -> None:
        await (self.overrun() if times_out else self.block())


@asynccontextmanager
async def running_step(system, *, times_out=False):
    has_started, may_end = threading.Event(), threading.Event()
    system.serve(Blocker, has_started, may_end)
    workflow = system.workflow(Blocker, "a")
    await workflow.start(times_out)
    try:
        await until(has_started.is_set)
        yield workflow
    finally:
        may_end.set()


async def test_interval_is_short_only_while_a_plain_job_runs():
    assert await run(in_thread) < DEFAULT / 10
    assert sys.getswitchinterval() == DEFAULT


async def test_async_job_leaves_the_interval_alone():
    assert await run(in_loop) == DEFAULT


@pytest.mark.parametrize("interval", [0.0001, 0.0005, 0.02])
async def test_interval_of_the_program_stays(interval):
    sys.setswitchinterval(interval)
    before = sys.getswitchinterval()
    assert await run(in_thread) == before
    assert sys.getswitchinterval() == before


async def test_interval_that_the_program_sets_during_a_step_stays(entity_system):
    async with running_step(entity_system) as workflow:
        sys.setswitchinterval(0.001)
        assert await run(in_thread) == 0.001
    await workflow.result()
    assert sys.getswitchinterval() == 0.001


async def test_last_step_of_all_event_loops_restores_the_interval(entity_system):
    async with running_step(entity_system) as workflow:
        await anyio.to_thread.run_sync(anyio.run, run, in_thread)
        assert sys.getswitchinterval() < DEFAULT
    await workflow.result()
    assert sys.getswitchinterval() == DEFAULT


async def test_thread_that_outlives_its_attempt_keeps_the_interval_short_until_it_ends(entity_system):
    async with running_step(entity_system, times_out=True) as workflow:
        with pytest.raises(StepFailedError, match="took more than"):
            await workflow.result()
        assert sys.getswitchinterval() < DEFAULT
    await until(lambda: sys.getswitchinterval() == DEFAULT)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows has no fork")
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
async def test_fork_of_a_step_has_the_default_interval():
    assert await run(in_fork)
