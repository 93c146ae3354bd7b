"""Code in ``run`` that bypasses its event loop, and concurrency whose order Python leaves open."""

import asyncio
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import anyio
import pytest

from casty_trio import ClusteredActorSystem, Workflow, step
from casty_trio._workflows.loop import blocking_detection as workflow_blocking_detection
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem


class Blocking(Workflow[str, None]):
    async def run(self, what: str) -> None:
        with suppress(Exception):
            if what == "a socket":
                socket.create_connection(("127.0.0.1", 9)).close()
            elif what == "a subprocess":
                subprocess.run(["true"], check=True)  # noqa: ASYNC221 - the mistake
            elif what == "a thread":
                threading.Thread(target=print).start()
        while what == "forever":
            pass


@pytest.mark.parametrize("what", ["a socket", "a subprocess", "a thread"])
async def test_blocking_io_pauses_the_workflow_although_run_catches_the_error(
    what: str, actor_failures: ActorFailures
) -> None:
    """F11."""
    actor_failures.allow(WorkflowPausedError)
    async with TestSystem() as system:
        system.serve(Blocking)
        await system.workflow(Blocking, "1").start(what)
        with pytest.raises(WorkflowPausedError, match=f"run uses {what}: do that in a function with @step"):
            await system.workflow(Blocking, "1").result()


class Metric(Workflow[int, None]):
    async def run(self, port: int) -> None:
        [(family, kind, _, _, address)] = socket.getaddrinfo("127.0.0.1", port, socket.AF_INET, socket.SOCK_DGRAM)
        with socket.socket(family, kind) as client:
            client.sendto(b"orders:1|c", address)
            client.connect(address)
            client.send(b"items:2|c")


async def test_run_may_send_datagrams(entity_system: TestSystem) -> None:
    """F11."""
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(5)
        entity_system.serve(Metric)
        await entity_system.workflow(Metric, "1").start(server.getsockname()[1])
        await entity_system.workflow(Metric, "1").result()
        assert [server.recv(99), server.recv(99)] == [b"orders:1|c", b"items:2|c"]


WITHOUT_HOOK = """
import sys, anyio
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and print("a hook"))
from casty_trio import Workflow, job
from casty_trio.settings import WorkflowSettings
from casty_trio.testing import TestSystem

class Job(Workflow[None, str]):
    async def run(self, _: None) -> str:
        return "done"

@job
def function():
    return "job done"

async def main(served, audit_hook):
    async with TestSystem(settings=WorkflowSettings(audit_hook=audit_hook)) as system:
        system.serve(served)
        await system.workflow(served, "1").start()
        print(await system.workflow(served, "1").result())

anyio.run(main, function, True)
anyio.run(main, Job, False)
anyio.run(main, Job, True)
"""


def test_audit_hook_is_only_for_workflows_and_can_be_switched_off() -> None:
    output = subprocess.check_output([sys.executable, "-c", WITHOUT_HOOK], text=True, timeout=60)
    assert output.splitlines() == ["job done", "done", "a hook", "done"]


LATE_FINALIZER = """
import os

class Lock:
    def __del__(self, remove=os.remove, path=sys.argv[1]):
        remove(path)

sys.lock = Lock()
"""


def test_audit_hook_lets_finalizers_run_at_the_exit_of_python(tmp_path: Path) -> None:
    lock = tmp_path / "lock"
    lock.touch()
    subprocess.check_output([sys.executable, "-c", WITHOUT_HOOK + LATE_FINALIZER, lock], timeout=60)
    assert not lock.exists()


async def test_loop_without_await_pauses_only_its_workflow(
    tmp_path: Path, actor_failures: ActorFailures, monkeypatch: pytest.MonkeyPatch
) -> None:
    """F11."""
    actor_failures.allow(WorkflowPausedError)
    monkeypatch.setattr(workflow_blocking_detection, "MAX_BLOCKING_TIME", 0.5)
    async with ClusteredActorSystem("shop", store=tmp_path / "shop.db") as system:
        system.serve(Blocking)
        await system.workflow(Blocking, "1").start("forever")
        await system.workflow(Blocking, "2").start("nothing")
        await system.workflow(Blocking, "2").result()
        assert "run has blocked its node" in (await system.workflow(Blocking, "1").info()).reason


class InOrder(Workflow[None, list[int]]):
    async def run(self, _: None) -> list[int]:
        started: list[int] = []

        async def work(number: int) -> None:
            started.append(number)

        for each in asyncio.as_completed([asyncio.create_task(work(number)) for number in range(20)]):
            await each
        return started


async def test_as_completed_starts_tasks_in_the_order_of_their_list() -> None:
    """F4."""
    async with TestSystem() as system:
        system.serve(InOrder)
        await system.workflow(InOrder, "1").start()
        assert await system.workflow(InOrder, "1").result() == list(range(20))


class LimitedCleanUp(Workflow[None, list[str]]):
    @step
    async def release(self) -> str:
        return "released"

    async def run(self, _: None) -> list[str]:
        log: list[str] = []

        async def clean_up() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(5):
                    await anyio.sleep(60)
            log.append(await self.release())

        async def work() -> None:
            async with self.ctx.saga() as saga:
                saga.always(clean_up)
                await anyio.sleep_forever()

        async with anyio.create_task_group() as group:
            group.start_soon(work)
            await anyio.sleep(1)
            group.cancel_scope.cancel()
        return log


async def test_timeout_of_asyncio_expires_in_the_clean_up_of_a_cancelled_group() -> None:
    """F6."""
    async with TestSystem() as system:
        system.serve(LimitedCleanUp)
        await system.workflow(LimitedCleanUp, "1").start()
        await system.advance(10)
        assert await system.workflow(LimitedCleanUp, "1").result() == ["released"]
