"""The errors and log lines about jobs give advice that works."""

from collections.abc import Callable
from contextlib import closing
from socket import socket
from typing import Annotated, Any, TypeAliasType

import anyio
import pytest
from fastapi import Depends

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Entity, Queue, Workflow, current_workflow, job, step
from casty_trio._cli.node.programs import _serve_all
from casty_trio.errors import NonRetryableError, StepFailedError, UnsupportedTypeError, WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, TestSystem

pytestmark = pytest.mark.anyio


class Progress(Entity[int]):
    async def set(self, percent: int) -> int:
        self.state = percent
        return percent


class Faulty(Workflow[str, None]):
    async def run(self, fault: str) -> None:
        await self.act(fault)

    @step
    async def act(self, fault: str) -> None:
        if fault == "long error":
            raise NonRetryableError("x" * 5000)
        await self.ctx.sleep(1)


@pytest.mark.parametrize("fault", ["long error", "misuse of ctx"])
async def test_pause_of_a_step_names_resume(fault: str, actor_failures: ActorFailures) -> None:
    actor_failures.allow(WorkflowPausedError)
    async with TestSystem() as system:
        system.serve(Faulty)
        handle = system.workflow(Faulty, "1")
        await handle.start(fault)
        with pytest.raises(WorkflowPausedError, match=r"call resume\(\)"):
            await handle.result()


async def test_plain_job_calls_an_entity_as_its_error_advises() -> None:
    @job
    def export(is_corrected: bool) -> int:
        progress = current_workflow().entity(Progress, "export")
        if is_corrected:
            return anyio.from_thread.run(progress.set, 100)
        _ = progress.set(100)
        return 0

    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(Progress)
        system.serve(export)
        with pytest.raises(WorkflowPausedError, match=r"anyio\.from_thread\.run"):
            await (await system.job(export).start(False)).result()
        assert await (await system.job(export).start(True)).result() == 100


Connection = Annotated[socket, Depends(socket)]
LazyConnection = TypeAliasType("LazyConnection", Annotated[socket, Depends(socket)])  # as from the `type` statement


def with_annotation(connection: Annotated[socket, Depends(socket)]) -> None: ...
def with_postponed_alias(connection: "Connection") -> None: ...  # noqa: UP037
def with_lazy_alias(connection: LazyConnection) -> None: ...


@pytest.mark.parametrize("function", [with_annotation, with_postponed_alias, with_lazy_alias])
async def test_job_with_a_dependency_of_fastapi_is_advised_to_open_it(function: Callable[[socket], None]) -> None:
    async with TestSystem() as system:
        with pytest.raises(UnsupportedTypeError, match=r"Depends does not work in a job.*open the resource in the job"):
            system.serve(job(function))


async def test_plain_class_gets_no_advice_for_other_situations() -> None:
    class Dialer(Actor):
        async def send(self, connection: socket) -> None: ...

    @job
    def send(connection: socket) -> None: ...

    async with TestSystem() as system:
        with pytest.raises(UnsupportedTypeError, match=r"make it a frozen dataclass.* cattrs hooks for it$"):
            system.spawn(Behaviors.sharded(Dialer))
        with pytest.raises(UnsupportedTypeError, match=r"make it a frozen dataclass.* cattrs hooks for it$"):
            system.serve(send)


async def test_node_does_not_claim_to_serve_a_job_outside_its_queues(caplog: pytest.LogCaptureFixture) -> None:
    @job(queue=Queue(name="mail"))
    async def send() -> None: ...

    @job(queue=Queue(name="media"))
    async def resize() -> None: ...

    caplog.set_level("INFO", "casty_trio")
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system._node_workflows.service.chosen_queues = frozenset(["mail"])  # as `casty_node --queue mail` does
        _serve_all("tasks", {"send": send, "resize": resize}, system)
    assert "serves send from tasks" in caplog.text


async def test_plain_job_that_uses_an_unawaited_result_gets_the_advice(caplog: pytest.LogCaptureFixture) -> None:
    @job(attempts=1)
    def export() -> int:
        result: Any = current_workflow().entity(Progress, "export").set(100)
        with closing(result):  # otherwise, Python would warn during a later test
            return int(result)

    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(export)
        with pytest.raises(StepFailedError):
            await (await system.job(export).start()).result()
    assert "write anyio.from_thread.run" in caplog.text


@pytest.mark.usefixtures("autojump_clock")
async def test_pause_names_each_interrupted_step(actor_failures: ActorFailures) -> None:
    """F14."""

    class Order(Workflow[None, None]):
        async def run(self, _: None) -> None:
            await self.ctx.gather(self.charge_card(), self.redeem_voucher(), self.redeem_voucher())

        @step(attempts=1)
        async def charge_card(self) -> None:
            await anyio.sleep(200)

        @step(attempts=1)
        async def redeem_voucher(self) -> None:
            await anyio.sleep(200)

    actor_failures.allow(WorkflowPausedError)
    async with TestSystem() as old:
        old.serve(Order)
        await old.workflow(Order, "1").start()
        await anyio.sleep(1)  # of virtual time

    async with TestSystem(store=old.store) as new:
        new.serve(Order)
        await new.advance(60)
        reason = (await new.workflow(Order, "1").info()).reason
    assert "charge_card has attempts=1" in reason
    assert "redeem_voucher has attempts=1" in reason
    assert reason.count("runs it again (2 calls)") == 1


@pytest.mark.usefixtures("autojump_clock")
async def test_failed_step_does_not_hide_that_resume_repeats_an_interrupted_one(actor_failures: ActorFailures) -> None:
    is_paying = anyio.Event()

    class Order(Workflow[None, None]):
        async def run(self, _: None) -> None:
            await self.ctx.gather(self.reserve(), self.pay())

        @step
        async def reserve(self) -> None:
            raise NonRetryableError("the key is wrong")

        @step(attempts=1)
        async def pay(self) -> None:
            is_paying.set()
            await anyio.sleep(200)

    actor_failures.allow(WorkflowPausedError)
    async with TestSystem() as old:
        old.serve(Order)
        await old.workflow(Order, "1").start()
        await is_paying.wait()
        await anyio.sleep(1)  # of virtual time

    async with TestSystem(store=old.store) as new:
        new.serve(Order)
        await new.advance(60)
        with pytest.raises(WorkflowPausedError, match="pay has attempts=1 and was interrupted"):
            await new.workflow(Order, "1").result()
