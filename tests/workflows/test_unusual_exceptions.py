"""No exception of a call or an attempt ends a node (L8): a table of the places by the exceptions."""

import asyncio
import signal
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import Any, NoReturn, cast

import anyio.lowlevel
import anyio.to_thread
import pytest

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, Workflow, job, resource, step
from casty_trio.errors import ActorFailedError, UsageError, WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.workflows import StepAttempt, add_middleware


class Unprintable(BaseException):
    def __str__(self) -> str:
        sys.exit(1)

    def __repr__(self) -> str:
        raise TypeError("no repr")


class UnprintableError(Unprintable, Exception):
    pass


class UnprintableApplicationError(Unprintable, ApplicationError):
    pass


class UnprintableUsageError(Unprintable, UsageError):
    pass


class UnprintableExit(Unprintable, SystemExit):
    pass


class EmptyError(Exception):
    def __len__(self) -> int:
        return 0


ERRORS: dict[str, Callable[[], BaseException]] = {
    "SystemExit": lambda: SystemExit(0),
    "GeneratorExit": GeneratorExit,
    "KeyboardInterrupt": KeyboardInterrupt,
    "Group": lambda: BaseExceptionGroup("both", [SystemExit(0), GeneratorExit()]),
    "KeyboardInterrupt(in a group)": lambda: BaseExceptionGroup("one", [KeyboardInterrupt("in a group")]),
    "CancelledError": asyncio.CancelledError,
    "StopIteration": StopIteration,
    "Unprintable": Unprintable,
    "UnprintableError": UnprintableError,
    "UnprintableApplicationError": UnprintableApplicationError,
    "UnprintableUsageError": UnprintableUsageError,
    "UnprintableExit": UnprintableExit,
    "EmptyError": EmptyError,
    "SyntaxError: no colon": lambda: SyntaxError("no colon", ("input", 1, 3, "if x")),
    "SyntaxError: in bytes": lambda: SyntaxError("in bytes", ("input", 1, 3, cast("str", b"if x"))),
}
"""The exceptions, by a string that the reason of the failure has to contain."""


def throw(name: str) -> NoReturn:
    if name == "Ctrl-C":
        signal.raise_signal(signal.SIGINT)
        raise ApplicationError  # asyncio only cancels its main task
    raise ERRORS[name]()


class InMethod(Entity[None]):
    async def use(self) -> None:
        throw(self.ctx.id)


class InWaitingMethod(Entity[None]):
    async def use(self) -> None:
        await anyio.lowlevel.checkpoint()
        throw(self.ctx.id)


class InThreadOfMethod(Entity[None]):
    async def use(self) -> None:
        await anyio.to_thread.run_sync(throw, self.ctx.id)


class InConstructor(Entity[None]):
    def __init__(self) -> None:
        throw(self.ctx.id)

    async def use(self) -> None:
        pass


class InResource(Entity[None]):
    @resource
    async def options(self) -> AsyncGenerator[None]:
        yield throw(self.ctx.id)

    async def use(self) -> None:
        pass


class InRun(Workflow[str, None]):
    async def run(self, name: str) -> None:
        throw(name)


class InStep(Workflow[str, None]):
    @step(attempts=1)
    def work(self, name: str) -> None:
        throw(name)

    async def run(self, name: str) -> None:
        await self.work(name)


class InNestedStep(InStep):
    @step(attempts=1)
    async def outer(self, name: str) -> None:
        await self.work(name)

    async def run(self, name: str) -> None:
        await self.outer(name)


@job(attempts=1)
async def in_task(name: str) -> None:
    throw(name)


@job(attempts=1)
async def in_own_thread(name: str) -> None:
    await anyio.to_thread.run_sync(throw, name)


@job(attempts=1)
def in_thread(name: str) -> None:
    throw(name)


@job(attempts=1, process=True)
def in_process(name: str) -> None:
    throw(name)


@contextmanager
def failing_middleware(attempt: StepAttempt) -> Generator[None]:
    yield throw(attempt.id)


async def call(system: ClusteredActorSystem, entity: Any, name: str) -> str:
    with pytest.raises((ActorFailedError, ApplicationError)) as raised:
        await system.entity(entity, name).use()
    return raised.exconly().replace(f"/{name}", "")  # the path of the entity has the name, too


async def reason_of(handle: Any) -> str:
    with pytest.raises((ApplicationError, WorkflowPausedError)):
        await handle.result()
    return str((await handle.info()).reason)


async def run_workflow(system: ClusteredActorSystem, workflow: type[InRun], name: str) -> str:
    handle = system.workflow(workflow, name)
    await handle.start(name)
    return await reason_of(handle)


async def run_job(system: ClusteredActorSystem, function: Any, name: str) -> str:
    starter: Any = system.job(function, id=name)
    return await reason_of(await starter.start(name))


async def run_in_middleware(system: ClusteredActorSystem, function: Any, name: str) -> str:
    remove = add_middleware(failing_middleware)
    try:
        return await run_job(system, function, name)
    finally:
        remove()


Places = dict[str, tuple[Any, Callable[[ClusteredActorSystem, Any, str], Awaitable[str]]]]

ON_THE_LOOP: Places = {
    "method": (InMethod, call),
    "waiting method": (InWaitingMethod, call),
    "constructor": (InConstructor, call),
    "resource": (InResource, call),
    "run": (InRun, run_workflow),
    "async job": (in_task, run_job),
    "middleware of an async job": (in_task, run_in_middleware),
}
IN_THREADS_OF_THE_PROGRAM: Places = {
    "thread of a method": (InThreadOfMethod, call),
    "thread of an async job": (in_own_thread, run_job),
}
OFF_THE_LOOP: Places = {
    "step": (InStep, run_workflow),
    "nested step": (InNestedStep, run_workflow),
    "job": (in_thread, run_job),
    "middleware": (in_thread, run_in_middleware),
    "process": (in_process, run_job),
}
PLACES = ON_THE_LOOP | IN_THREADS_OF_THE_PROGRAM | OFF_THE_LOOP


async def fail_in(place: str, names: list[str]) -> dict[str, str]:
    """Raise the exceptions one after the other in one node, and return the reason of each failure."""
    served, fail = PLACES[place]
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        system.serve(served)
        return {name: await fail(system, served, name) for name in names}


@pytest.mark.anyio
@pytest.mark.parametrize("place", PLACES)
async def test_exception_fails_only_its_call_or_attempt(place: str, loop_name: str) -> None:
    """L8, F17, L31: and the reason names it."""
    names = [name for name in ERRORS if place in OFF_THE_LOOP or "KeyboardInterrupt" not in name]
    if (place, loop_name) == ("thread of an async job", "asyncio"):
        names.remove("GeneratorExit")  # a limit of L8, like a `KeyboardInterrupt` in async code
    try:
        reasons = await fail_in(place, names)
    except KeyboardInterrupt:  # it would end pytest, too
        pytest.fail("the node has ended")
    assert {name: reason for name, reason in reasons.items() if name not in reason} == {}
    assert ("SystemExit: 0" if place == "run" else "SystemExit(0)") in reasons["SystemExit"]


@pytest.mark.anyio
@pytest.mark.parametrize("place", ON_THE_LOOP)
def test_ctrl_c_still_ends_the_node(place: str, loop_name: str) -> None:
    with pytest.raises(KeyboardInterrupt):
        anyio.run(fail_in, place, ["Ctrl-C"], backend=loop_name)
