"""Log of a stopping system: it names the actors that are still busy."""

from collections.abc import AsyncIterator, Sequence
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import Actor, ActorContext, ActorRef, ActorSystem, Behaviors, resource
from casty_trio._stores.records import StateClaim, StoredState
from casty_trio.settings import ActorSettings
from casty_trio.stores import MemoryStore
from tests.helpers.event_loops import run

Ctx = ActorContext[Any]


async def sleep_shielded(seconds: float) -> None:
    """Sleep even if cancelled, like a handler that waits for a thread."""
    with anyio.CancelScope(shield=True):
        await anyio.sleep(seconds)


async def busy(ctx: Ctx, seconds: float) -> None:
    await sleep_shielded(seconds)


async def busy_in_background(ctx: Ctx, seconds: float) -> None:
    ctx.start_soon(sleep_shielded, seconds)


async def busy_in_nursery(ctx: Ctx, seconds: float) -> None:
    async with anyio.create_task_group() as nursery:
        nursery.cancel_scope.shield = True
        nursery.start_soon(anyio.sleep, seconds)


async def busy_parent(ctx: Ctx, seconds: float) -> None:
    ctx.spawn(Behaviors.receive(busy), "idle")
    await sleep_shielded(seconds)


async def busy_child(ctx: Ctx, seconds: float) -> None:
    ctx.spawn(Behaviors.receive(busy), "child").tell(seconds)


def busy_logs(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if "still busy" in record.getMessage()]


@pytest.mark.parametrize(
    ("handler", "name"),
    [
        *((busy, "/actor at "), (busy_parent, "/actor at "), (busy_in_nursery, "/actor at ")),
        *((busy_in_background, "/actor (sleep_shielded) at "), (busy_child, "/actor/child at ")),
    ],
)
def test_log_names_busy_actors_after_a_second(
    loop_name: str, caplog: pytest.LogCaptureFixture, handler: Any, name: str
) -> None:
    """L3: with the line at which they wait, but without idle actors and parents that wait for their children."""

    async def main() -> float:
        async with ActorSystem(settings=ActorSettings(grace=0.5 if handler is busy_in_background else 5)) as system:
            system.spawn(Behaviors.receive(handler), "actor").tell(8.0)
            system.spawn(Behaviors.receive(busy), "idle")
            await anyio.sleep(0.1)
            start = anyio.current_time()
        return anyio.current_time() - start

    assert run(main, loop_name) == pytest.approx(7.9)
    first, *later = busy_logs(caplog)
    assert name in first
    assert "test_log_of_busy_actors.py:" in first
    assert "idle" not in first
    assert first.count(" at ") == 1
    assert len(later) == 2  # after 2 and 4 seconds


def test_log_has_the_real_time_after_a_handler_has_blocked_the_loop(
    loop_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    """L3: one message, and not one for each second that it could not log."""

    clock = MockClock(autojump_threshold=0)

    async def block(ctx: Ctx, seconds: float) -> None:
        await sleep_shielded(0.5)
        clock.jump(seconds)
        await sleep_shielded(0.5)

    async def main() -> None:
        async with ActorSystem() as system:
            system.spawn(Behaviors.receive(block), "actor").tell(6.0)
            await anyio.sleep(0.1)

    run(main, loop_name, clock)
    (log,) = busy_logs(caplog)
    assert "still busy 6 s after" in log


def test_log_names_the_line_of_a_closing_resource(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    class Journal(Actor):
        @resource
        async def _lines(self) -> AsyncIterator[None]:
            yield
            await anyio.sleep(1.2)

    async def main() -> None:
        async with ActorSystem() as system:
            await system.start(Journal, name="journal")

    run(main, loop_name)
    [line] = busy_logs(caplog)
    assert "/journal at test_log_of_busy_actors.py:" in line


def test_log_names_busy_hooks(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    """L3."""

    async def post_stop(ctx: Ctx) -> None:
        await sleep_shielded(1.5)

    async def main() -> None:
        async with ActorSystem() as system:
            system.spawn(Behaviors.with_lifecycle(Behaviors.receive(busy), post_stop=post_stop), "actor")

    run(main, loop_name)
    (log,) = busy_logs(caplog)
    assert "/actor at " in log


def test_log_tells_that_an_actor_waits_for_its_store(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    class UnavailableStore(MemoryStore):
        async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
            raise ConnectionError

    async def main() -> None:
        async with ActorSystem(store=UnavailableStore()) as system:
            behavior = Behaviors.durable_state(initial_state=0, on_command=lambda ctx, state, message: 1, entity_id="ann")
            system.spawn(behavior, "actor")
            await anyio.sleep(0.1)

    run(main, loop_name)
    assert busy_logs(caplog)[0].endswith(": /actor waits for its store")


def test_log_is_empty_if_all_actors_stop_in_time(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with ActorSystem() as system:
            system.spawn(Behaviors.receive(busy)).tell(0.9)
            await anyio.sleep(0.01)

    run(main, loop_name)
    assert not busy_logs(caplog)


def test_wait_in_the_code_of_the_library_is_logged_after_two_seconds(
    loop_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    """L3. The handler returns the coroutine of an ask, so its wait has no line of the program."""

    async def main() -> None:
        async with ActorSystem() as system:
            silent: ActorRef[Any] = system.spawn(Behaviors.receive(lambda ctx, message: None))

            def ask(ctx: Ctx, message: None) -> Any:
                return system.ask(silent, lambda reply_to: reply_to, timeout=3)

            system.spawn(Behaviors.receive(ask), "actor").tell(None)
            await anyio.sleep(0.1)

    run(main, loop_name)
    assert busy_logs(caplog)[0].endswith("still busy 2 s after the actors were told to stop: /actor at a line of casty_trio")
