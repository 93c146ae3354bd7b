"""The timeout of an ask of a local actor says why there is no reply (L5)."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import anyio
import pytest

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from casty_trio.errors import AskTimeoutError

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@dataclass(frozen=True)
class Work:
    reply_to: ActorRef[None] | None = None


async def hang(ctx: ActorContext[Work], message: Work) -> None:
    await anyio.sleep_forever()


HANGS_AT = f"at test_timeout_reasons.py:{hang.__code__.co_firstlineno + 1}"


async def timeout_of(system: ActorSystem, ref: ActorRef[Work]) -> AskTimeoutError:
    with pytest.raises(AskTimeoutError) as caught:
        await system.ask(ref, Work, timeout=2)
    return caught.value


async def test_timeout_in_the_handler_names_its_line() -> None:
    async with ActorSystem("app") as system:
        error = await timeout_of(system, system.spawn(Behaviors.receive(hang), "a"))
    assert str(error) == f"no reply from <LocalRef /a> within 2 s: its handler has been running for 2.0 s (Work {HANGS_AT})"
    assert (error.node, error.waited_for) == (None, "handler")
    assert pickle.loads(pickle.dumps(error)).waited_for == "handler"  # noqa: S301 - its own bytes


@pytest.mark.parametrize("ahead", [0, 3, 100])
async def test_timeout_in_the_mailbox_counts_only_earlier_messages(ahead: int) -> None:
    async def tell_later() -> None:
        await anyio.sleep(1)
        ref.tell(Work())

    async with ActorSystem("app") as system, anyio.create_task_group() as tasks:
        ref = system.spawn(Behaviors.receive(hang), "a")
        for _ in range(1 + ahead):
            ref.tell(Work())
        await anyio.sleep(1)
        tasks.start_soon(tell_later)
        error = await timeout_of(system, ref)
    assert error.waited_for == "mailbox"
    assert f"behind {ahead} others, and the actor has been handling one message for 3.0 s (Work {HANGS_AT})" in str(error)


async def test_asks_that_time_out_together_have_their_own_positions() -> None:
    errors: set[str] = set()

    async def ask() -> None:
        errors.add(str(await timeout_of(system, ref)))

    async with ActorSystem("app") as system, anyio.create_task_group() as tasks:
        ref = system.spawn(Behaviors.receive(hang), "a")
        for _ in range(100):
            tasks.start_soon(ask)
    assert len(errors) == 100


async def start_for_ever(ctx: ActorContext[Work]) -> Behavior[Work]:
    await anyio.sleep_forever()
    raise AssertionError


CASES: dict[str, tuple[Callable[[], Behavior[Any]], str]] = {
    "reply": (lambda: Behaviors.receive(lambda ctx, message: None), "was handled without a reply"),
    "stash": (lambda: Behaviors.receive(lambda ctx, message: ctx.stash.add(message)), "waited in the stash"),
    "mailbox": (lambda: Behaviors.setup(start_for_ever), "the actor is starting (at test_timeout_reasons.py:"),
}


@pytest.mark.parametrize("waited_for", CASES)
async def test_timeout_says_why_no_handler_runs(waited_for: str) -> None:
    behavior, text = CASES[waited_for]
    async with ActorSystem("app") as system:
        error = await timeout_of(system, system.spawn(behavior()))
    assert error.waited_for == waited_for
    assert text in str(error)
