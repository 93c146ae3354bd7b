"""Real processes get signals while their steps run."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from casty_trio import (
    ClusterClient,
)
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.worker.chores import eventually
from tests.workflows.worker.slow_job import SlowJob

ROOT = Path(__file__).parents[3]

COMMAND = """
import runpy, signal
signal.signal(signal.SIGINT, signal.default_int_handler)
runpy.run_module("casty_trio", run_name="__main__")
"""
"""A shell starts its background jobs with Ctrl-C ignored, and the nodes would inherit that."""


class Deployment:
    """Processes of ``casty-trio node`` that share an SQLite file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store = str(folder / "jobs.db")
        self.logs: dict[subprocess.Popen[bytes], Path] = {}

    def start(self, *options: str) -> subprocess.Popen[bytes]:
        path = self.folder / f"{len(self.logs)}.log"
        arguments = ["node", f"{SlowJob.__module__}:SlowJob", "--system", "jobs", "--store", self.store, *options]
        with path.open("wb") as log:
            node = subprocess.Popen([sys.executable, "-c", COMMAND, *arguments], cwd=ROOT, stdout=log, stderr=log)
        self.logs[node] = path
        return node

    async def wait_logged(self, node: subprocess.Popen[bytes], text: str) -> None:
        await eventually(lambda: text in self.logs[node].read_text())

    def let_steps_end(self, node: subprocess.Popen[bytes]) -> None:
        (self.folder / f"{node.pid}.may-end").touch()

    def started(self) -> list[str]:
        return sorted(path.name.partition("-")[0] for path in self.folder.glob("*.started"))


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path)
    yield deployment
    for node in deployment.logs:
        node.kill()
        node.wait()


async def exit_code(node: subprocess.Popen[bytes], within: float = 120) -> int:
    await eventually(lambda: node.poll() is not None, within)
    return node.returncode


@pytest.mark.timeout(240)
@pytest.mark.parametrize("seconds", [0.0, pytest.param(60.0, marks=pytest.mark.long)])
async def test_rolling_deploy_runs_each_step_once(deployment: Deployment, seconds: float) -> None:
    """F13"""
    names = list("abcdefgh")
    old = [deployment.start("--loop", loop) for loop in ("trio", "asyncio")]
    for node in old:
        await deployment.wait_logged(node, "runs at")
    async with ClusterClient(system_name="jobs", store=deployment.store) as client:
        for name in names:
            await client.workflow(SlowJob, name).start((str(deployment.folder), seconds))
        await eventually(lambda: len(deployment.started()) >= len(names))
        for node in old:
            node.terminate()
            new = deployment.start()
            deployment.let_steps_end(new)
            await deployment.wait_logged(new, "runs at")
            await deployment.wait_logged(node, "leaving the cluster")
            deployment.let_steps_end(node)
            assert await exit_code(node) == 0
        assert {await client.workflow(SlowJob, name).status() for name in names} == {"completed"}
    assert deployment.started() == names


@long_on_asyncio
@pytest.mark.parametrize("way", ["--stop-timeout", "second Ctrl-C"])
async def test_thread_that_never_ends_does_not_keep_the_process(deployment: Deployment, loop_name: str, way: str) -> None:
    node = deployment.start("--loop", loop_name, *([way, "0.1"] if way == "--stop-timeout" else []))
    await deployment.wait_logged(node, "runs at")
    async with ClusterClient(system_name="jobs", store=deployment.store) as client:
        await client.workflow(SlowJob, "a").start((str(deployment.folder), 0.0))
    await eventually(deployment.started)
    node.send_signal(signal.SIGINT)
    if way == "second Ctrl-C":
        await deployment.wait_logged(node, "leaving the cluster")
        node.send_signal(signal.SIGINT)
    assert (await exit_code(node, 40) == 0) == (way == "--stop-timeout")
