"""An actor that keeps failing hides no other error, and does not use more and more time or memory."""

import sys
import traceback
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from itertools import combinations
from typing import NoReturn

import anyio
import pytest

from casty_trio import Actor, ActorSystem, ApplicationError, Behaviors, OneForOneStrategy, reentrant
from casty_trio.errors import ActorFailedError
from tests.actors.objects.desks import outcomes, read
from tests.helpers.failing_code import Tensor, only_reference_counts, throw

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Faulty(Actor):
    async def fail(self, error: Exception, depth: int = 0) -> None:
        throw(error, depth)

    async def lose_connection(self) -> None:
        self.ctx.start_soon(self.fail, ConnectionError(), 0)

    async def fan_out(self, classes: tuple[type[Exception], ...]) -> None:
        raise ExceptionGroup("tasks", [cls() for cls in classes])

    async def wrap(self, error: Exception, wrapper: Callable[[Exception], Exception]) -> None:
        try:
            throw(error, 100)
        except type(error):
            raise wrapper(error)  # noqa: B904 - the wrapper may return the error itself


# --- The log ----------------------------------------------------------------------------------------------------------


def count_tracebacks(caplog: pytest.LogCaptureFixture) -> int:
    return sum(each.exc_info is not None for each in caplog.records)


async def test_new_error_in_a_group_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorSystem() as system:
        actor = await system.start(Faulty)
        for _ in range(6):
            system.tell(actor.fan_out, (ConnectionError,))
        system.tell(actor.fan_out, (ConnectionError, KeyError))
    assert "| KeyError" in caplog.text


async def test_groups_get_one_traceback_for_each_kind_of_member_at_most(caplog: pytest.LogCaptureFixture) -> None:
    classes: list[type[Exception]] = [ConnectionError, EOFError, KeyError, TimeoutError, ValueError]
    async with ActorSystem() as system:
        actor = await system.start(Faulty)
        for members in combinations(classes, 3):
            system.tell(actor.fan_out, members)
    assert count_tracebacks(caplog) <= len(classes)


async def test_outage_of_many_actors_hides_no_other_error(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorSystem() as system:
        for number in range(30):
            device = await system.start(Faulty, name=f"device-{number}")
            await device.lose_connection()
        await anyio.sleep(1)
        alarm = await system.start(Faulty)
        system.tell(alarm.fail, KeyError("phone"))
    assert "KeyError: 'phone'" in caplog.text


async def test_refused_tells_of_many_actors_hide_no_other_refusal(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorSystem() as system:
        for number in range(30):
            device = await system.start(Faulty, name=f"device-{number}")
            system.tell(device.fail, ApplicationError("offline"))
        await anyio.sleep(1)
        alarm = await system.start(Faulty)
        system.tell(alarm.fail, type("NoPhoneError", (ApplicationError,), {})())
    assert "NoPhoneError" in caplog.text


async def test_outage_of_many_actors_hides_no_other_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Each device stops with a message in its mailbox, which causes a second line with its name."""

    async def crash(_: object, message: str) -> NoReturn:
        raise ConnectionError(message)

    async with ActorSystem() as system:
        for number in range(30):
            device = system.spawn(Behaviors.receive(crash), f"device-{number}")
            device.tell("first")
            device.tell("second")
        await anyio.sleep(1)
        alarm = await system.start(Faulty)
        system.tell(alarm.fail, ApplicationError("no phone"))
    assert "no phone" in caplog.text


async def test_kinds_of_failures_in_a_minute_are_bounded(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorSystem() as system:
        actor = await system.start(Faulty)
        for number in range(110):
            system.tell(actor.fail, type(f"Error{number}", (Exception,), {})())
    assert caplog.messages[-1].endswith(" 5 more other problems of actors were not logged")


# --- Tracebacks -------------------------------------------------------------------------------------------------------

WRAPPERS: dict[str, Callable[[Exception], Exception]] = {
    "itself": lambda error: error,
    "in a group": lambda error: ExceptionGroup("tasks", [error]),
    "behind a bug": lambda _: RuntimeError(),
    "behind a refusal": lambda _: ApplicationError("offline"),
}


@pytest.mark.parametrize("how", WRAPPERS)
async def test_traceback_of_an_exception_that_is_raised_again_and_again_is_bounded(how: str) -> None:
    error = ConnectionError()
    async with ActorSystem() as system:
        actor = await system.start(Faulty)
        for _ in range(sys.getrecursionlimit() // 50):
            system.tell(actor.wrap, error, WRAPPERS[how])
    assert len(list(traceback.walk_tb(error.__traceback__))) <= sys.getrecursionlimit() + 200


async def test_traceback_of_a_deep_recursion_stays_whole() -> None:
    error = ValueError()
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(2_000)
    try:
        async with ActorSystem() as system:
            actor = await system.start(Faulty)
            system.tell(actor.fail, error, 1_500)
    finally:
        sys.setrecursionlimit(limit)
    assert len(list(traceback.walk_tb(error.__traceback__))) > 1_500


# --- Memory -----------------------------------------------------------------------------------------------------------


class Model(Actor):
    def __init__(self, register: Callable[[Tensor], None]) -> None:
        self._register = register

    async def immediate(self, error: type[Exception]) -> None:
        batch = Tensor()
        self._register(batch)
        raise error("out of memory")

    async def ordinary(self, error: type[Exception]) -> None:
        await anyio.sleep(1)
        await self.immediate(error)

    @reentrant
    async def concurrent(self, error: type[Exception]) -> None:
        await self.ordinary(error)

    @reentrant
    async def items(self, error: type[Exception]) -> AsyncIterator[int]:
        yield 1
        await self.ordinary(error)


@pytest.mark.parametrize("strategy", [None, OneForOneStrategy()], ids=["continues", "restarts"])
@pytest.mark.parametrize("error", [RuntimeError, ApplicationError])
@pytest.mark.parametrize("name", ["immediate", "ordinary", "concurrent", "items"])
async def test_failed_call_frees_its_local_variables(
    name: str, error: type[Exception], strategy: OneForOneStrategy | None
) -> None:
    alive = weakref.WeakSet[Tensor]()
    async with ActorSystem() as system:
        model = await system.start(Model, alive.add, strategy=strategy)
        with only_reference_counts():
            with suppress(ActorFailedError, ApplicationError):
                await (read(system, model.items, error) if name == "items" else getattr(model, name)(error))
            await anyio.sleep(1)
            assert not alive


# --- Pools ------------------------------------------------------------------------------------------------------------


class Worker(Actor):
    def __init__(self, broken: Iterator[bool]) -> None:
        self._is_broken = next(broken, False)

    async def work(self) -> None:
        if self._is_broken:
            raise ConnectionError
        await anyio.sleep(1)


@pytest.mark.parametrize(("has_strategy", "failures"), [(False, 17), (True, 1)])
async def test_broken_worker_takes_most_calls_unless_it_has_a_strategy(has_strategy: bool, failures: int) -> None:
    worker = Behaviors.of(Worker, iter([True]))
    if has_strategy:
        worker = Behaviors.supervise(worker, OneForOneStrategy())
    async with ActorSystem() as system:
        pool = system.proxy(Worker, system.spawn(Behaviors.pool(worker, 4)))
        results = await outcomes(*[pool.work() for _ in range(20)])
    assert results.count(ActorFailedError) == failures
