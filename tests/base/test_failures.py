"""Exceptions at the end of the package's `async with` blocks, with nurseries of Trio (L11, L12), and their descriptions."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from casty_trio._base.error_text import describe_error
from casty_trio._base.failures import exit_nursery


class StopError(Exception):
    """Raised while the block stops."""


class TaskError(Exception):
    """Raised by a task of the body."""


async def fail(error: BaseException) -> None:
    raise error


async def sleeping_body() -> None:
    """A body that waits, and raises `Cancelled`."""
    await trio.sleep_forever()


async def body_with_nursery(*errors: Exception) -> None:
    """A body with its own nursery. It raises a group with a `Cancelled` and the exceptions of its tasks."""
    async with trio.open_nursery() as children:
        for error in errors:
            children.start_soon(fail, error)
        await trio.sleep_forever()


async def run_cancelled(body: Callable[..., Awaitable[None]], *arguments: Exception) -> BaseException:
    """Return the exception that a body raises in a cancelled scope."""
    with trio.CancelScope() as scope:
        scope.cancel()
        try:
            await body(*arguments)
        except BaseException as error:  # noqa: BLE001 - the test examines it
            return error
    raise AssertionError("the body was not cancelled")


async def exit_cancelled_nursery(body: BaseException | None, stopping: BaseException | None) -> bool:
    """Exit a nursery whose scope is cancelled. One of its tasks raises ``stopping``."""
    manager = trio.open_nursery()
    nursery = await manager.__aenter__()
    nursery.cancel_scope.cancel()
    if stopping is not None:
        nursery.start_soon(fail, stopping)
    return await exit_nursery(manager, body, trio.Cancelled)


async def test_block_without_failures_raises_nothing() -> None:
    """L12: its own cancellation is caught."""
    assert await exit_cancelled_nursery(None, None)


async def test_other_failure_becomes_a_note_on_the_exception_of_the_body() -> None:
    """L12."""
    body = KeyError("body")
    assert not await exit_cancelled_nursery(body, StopError("late"))
    assert body.__notes__ == ["beside it, the block failed with StopError('late')"]


async def test_note_contains_the_paths_of_escalating_actors() -> None:
    """L11, L12: also of the exceptions in a group."""
    first, second, body = StopError("first"), StopError("second"), KeyError("body")
    for path in ("/team/worker", "/team"):
        first.add_note(f"escalated by {path}")
    second.add_note("escalated by /till")
    assert not await exit_cancelled_nursery(body, ExceptionGroup("together", [first, second]))
    [note] = body.__notes__
    assert note.endswith("(escalated by /team/worker; escalated by /team; escalated by /till)")


@pytest.mark.parametrize("body", [sleeping_body, body_with_nursery])
async def test_failure_of_a_cancelled_block_is_raised_without_a_group(body: Callable[[], Awaitable[None]]) -> None:
    """L12."""
    with pytest.raises(StopError):
        await exit_cancelled_nursery(await run_cancelled(body), StopError())


async def test_traceback_does_not_show_the_cancellation_of_the_body() -> None:
    error = StopError()
    try:
        raise await run_cancelled(sleeping_body)
    except trio.Cancelled as body:
        with pytest.raises(StopError) as caught:
            await exit_cancelled_nursery(body, error)
    assert caught.value.__context__ is None


async def test_traceback_of_an_interrupted_block_shows_the_failure_of_the_body() -> None:
    """L12: for example, if the user presses Ctrl-C because the block takes long to stop."""
    body = KeyError("body")
    with pytest.raises(KeyboardInterrupt) as caught:
        await exit_cancelled_nursery(body, KeyboardInterrupt())
    assert caught.value.__context__ is body


async def test_failures_of_body_and_block_are_raised_in_one_group() -> None:
    """L12: without the `Cancelled`, which belongs to the scope of the block."""
    with pytest.raises(ExceptionGroup) as caught:
        await exit_cancelled_nursery(await run_cancelled(body_with_nursery, TaskError()), StopError())
    assert caught.group_contains(TaskError)
    assert caught.group_contains(StopError)
    assert not caught.group_contains(trio.Cancelled)


def test_description_of_an_error_has_one_line() -> None:
    """Errors of databases often have several."""
    error = OSError("the row is damaged\nDETAIL:  block 7\n\n\tof the table")
    assert describe_error(error) == "OSError: the row is damaged DETAIL:  block 7 of the table"


def test_description_of_a_group_names_its_exceptions() -> None:
    """Clients and other nodes get only this text if a nursery in a handler fails."""
    group = ExceptionGroup("nursery", [ExceptionGroup("inner", [KeyError("ann")]), *(TaskError(each) for each in range(9))])
    assert describe_error(group) == "ExceptionGroup: nursery (10 sub-exceptions): KeyError: 'ann'; " + "; ".join(
        f"{TaskError.__module__}.TaskError: {each}" for each in range(2)
    )
