"""Test systems start no process for ``process=True``, and still find the mistakes in its use."""

import os
import sys
from typing import Any

import pytest

from casty_trio import job, step
from casty_trio.errors import SettingsError, WorkflowPausedError
from casty_trio.testing import ActorFailures, CrashingSystem, TestSystem, check_workflow
from tests.workflows.processes import risky


@pytest.mark.parametrize("decorator", [step, job])
def test_closure_is_refused(decorator: Any) -> None:
    def inner() -> None: ...

    with pytest.raises(SettingsError, match="top level of a module"):
        decorator(process=True)(inner)


async def download() -> None: ...


@pytest.mark.parametrize("decorator", [step, job])
def test_async_function_is_refused(decorator: Any) -> None:
    with pytest.raises(SettingsError, match="needs a plain def"):
        decorator(process=True)(download)


async def test_serve_names_the_missing_extra(entity_system: TestSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pebble", None)
    with pytest.raises(SettingsError, match=r'pip install "casty-trio\[process\]"'):
        entity_system.serve(risky.process_id)


async def test_job_runs_in_the_process_of_the_test(entity_system: TestSystem) -> None:
    entity_system.serve(risky.process_id)
    assert await (await entity_system.job(risky.process_id).start()).result() == os.getpid()


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ("read", "cannot read self.language"),
        ("assign", "cannot assign self.title"),
        ("entity", "cannot use ctx.entity"),
        ("closure", "top level of a module"),
        ("nested", "would bypass its process=True"),
    ],
)
async def test_mistake_pauses_the_workflow(
    entity_system: TestSystem, actor_failures: ActorFailures, mistake: str, text: str
) -> None:
    actor_failures.allow(WorkflowPausedError)
    entity_system.serve(risky.Report)
    await entity_system.workflow(risky.Report, "a").start(mistake)
    with pytest.raises(WorkflowPausedError, match=text):
        await entity_system.workflow(risky.Report, "a").result()


def test_workflow_can_be_checked() -> None:
    async def scenario(system: CrashingSystem) -> None:
        system.serve(risky.Report)
        await system.workflow(risky.Report, "a").start("")
        assert await system.workflow(risky.Report, "a").result() == "REPORT A"

    check_workflow(scenario)
