"""Asks that wait for each other in a circle. The ask that closes the circle fails immediately (L5)."""

from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest

from casty_trio import ActorContext, ActorRef, ActorSystem, Behaviors
from casty_trio._base.errors import SelfAskError
from casty_trio.errors import ActorFailedError, CircularAskError
from casty_trio.testing import wait_all_tasks_blocked

pytestmark = pytest.mark.anyio

Ref = ActorRef[Any]
Ctx = ActorContext[Any]
Handler = Callable[[Ctx, Any], Awaitable[None]]


class Ask:
    """A message whose reply is the reply of the next actor in ``path``, or "end"."""

    def __init__(self, reply_to: Ref, *path: Ref) -> None:
        self.reply_to = reply_to
        self.path = path


async def ask_and_reply(ctx: Ctx, message: Ask) -> None:
    """Ask the next actor, and reply with its reply."""
    reply: Any = "end"
    if message.path:
        reply = await ask_next(ctx, message)
    message.reply_to.tell(reply)


async def ask_next(ctx: Ctx, message: Ask) -> Any:
    return await ctx.ask(message.path[0], lambda r: Ask(r, *message.path[1:]), timeout=1000.0)


def with_causes(error: BaseException | None) -> list[BaseException]:
    """An exception and its causes."""
    found: list[BaseException] = []
    while error is not None:
        found.append(error)
        error = error.__cause__
    return found


@pytest.mark.parametrize("length", [2, 3, 5])
async def test_circular_ask_fails_with_the_names_of_all_actors(length: int) -> None:
    """L5, L34."""
    async with ActorSystem() as system:
        refs = [system.spawn(Behaviors.receive(ask_and_reply), f"a{number}") for number in range(length)]
        with pytest.raises(ActorFailedError) as caught:
            await system.ask(refs[0], lambda r: Ask(r, *refs[1:], refs[0]), timeout=1000.0)
        circle = with_causes(caught.value)[-1]
        assert type(circle) is CircularAskError
        names = [f"/a{number}" for number in (length - 1, *range(length))]
        assert " -> ".join(names) in str(circle)


async def test_actor_can_catch_a_circular_ask_error_and_reply() -> None:
    """L5: then the other asks of the circle get their replies."""

    async def catch_and_reply(ctx: Ctx, message: Ask) -> None:
        try:
            await ask_next(ctx, message)
        except CircularAskError:
            message.reply_to.tell("caught")

    async with ActorSystem() as system:
        first, second = system.spawn(Behaviors.receive(ask_and_reply)), system.spawn(Behaviors.receive(catch_and_reply))
        reply: str = await system.ask(first, lambda r: Ask(r, second, first), timeout=1000.0)
        assert reply == "caught"


async def test_actors_that_ask_each_other_at_the_same_time_are_a_circle() -> None:
    """L5: neither actor could handle the ask of the other one."""
    raised: list[Exception] = []

    async def ask_other(ctx: Ctx, message: Any) -> None:
        if isinstance(message, Ask):
            message.reply_to.tell("end")
            return
        try:
            assert await ctx.ask(message, Ask, timeout=1000.0) == "end"
        except CircularAskError as error:
            raised.append(error)

    async with ActorSystem() as system:
        first, second = system.spawn(Behaviors.receive(ask_other)), system.spawn(Behaviors.receive(ask_other))
        first.tell(second)
        second.tell(first)
        await wait_all_tasks_blocked()
        assert len(raised) == 1
        assert system.report().open_asks == 0


async def test_ask_in_a_nursery_of_the_handler_can_close_a_circle() -> None:
    """L5: the handler waits for the tasks of its nurseries."""

    async def ask_in_nursery(ctx: Ctx, message: Ask) -> None:
        async def ask() -> None:
            try:
                await ask_and_reply(ctx, message)
            except CircularAskError as error:
                message.reply_to.tell(type(error))

        async with anyio.create_task_group() as nursery:
            nursery.start_soon(ask)

    async with ActorSystem() as system:
        first, second = system.spawn(Behaviors.receive(ask_in_nursery)), system.spawn(Behaviors.receive(ask_in_nursery))
        for path, expected in (((first, second, first), CircularAskError), ((first, first), SelfAskError)):
            reply: type[Exception] = await system.ask(path[0], lambda r, path=path: Ask(r, *path[1:]), timeout=1000.0)
            assert reply is expected


async def ask_in_background(ctx: Ctx, message: Ask) -> None:
    """Ask in a background task, for which the handler does not wait."""
    ctx.start_soon(ask_and_reply, ctx, message)


async def ask_in_pipe(ctx: Ctx, message: Any) -> None:
    """Ask with `pipe_to_self`, and reply when the result arrives as a message."""
    if isinstance(message, Ask) and message.path:
        ctx.pipe_to_self(ask_next(ctx, message), lambda reply: (message.reply_to, reply))
    elif isinstance(message, Ask):
        message.reply_to.tell("end")
    else:
        message[0].tell(message[1])


@pytest.mark.parametrize("handler", [ask_in_background, ask_in_pipe])
async def test_ask_in_the_background_closes_no_circle(handler: Handler) -> None:
    """L5: the actor can handle the ask that comes back to it."""
    async with ActorSystem() as system:
        first, second = system.spawn(Behaviors.receive(handler)), system.spawn(Behaviors.receive(ask_and_reply))
        reply: str = await system.ask(first, lambda r: Ask(r, second, first), timeout=1000.0)
        assert reply == "end"


async def test_actor_that_has_replied_may_ask_its_asker() -> None:
    """L5: its asker does not wait for it any more."""
    replies: list[Any] = []

    async def reply_first(ctx: Ctx, message: Ask) -> None:
        message.reply_to.tell("first")
        replies.append(await ask_next(ctx, message))

    async with ActorSystem() as system:
        first, second = system.spawn(Behaviors.receive(ask_and_reply)), system.spawn(Behaviors.receive(reply_first))
        reply: str = await system.ask(first, lambda r: Ask(r, second, first), timeout=1000.0)
        await wait_all_tasks_blocked()
        assert (reply, replies) == ("first", ["end"])


async def test_ask_whose_reply_ref_was_kept_closes_no_circle() -> None:
    """L5: its handler has returned, and another actor can still reply."""
    kept: list[Ask] = []

    async def keep_or_ask(ctx: Ctx, message: Ask) -> None:
        if message.path:
            message.reply_to.tell(await ask_next(ctx, message))
        else:
            kept.append(message)

    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        first, second = system.spawn(Behaviors.receive(ask_and_reply)), system.spawn(Behaviors.receive(keep_or_ask))
        replies: list[Any] = []

        async def ask(ref: Ref, *path: Ref) -> None:
            replies.append(await system.ask(ref, lambda r: Ask(r, *path), timeout=1000.0))

        nursery.start_soon(ask, first, second)
        await wait_all_tasks_blocked()
        nursery.start_soon(ask, second, first)
        await wait_all_tasks_blocked()
        assert not replies
        kept[0].reply_to.tell("by another task")
        await wait_all_tasks_blocked()
        assert replies == ["by another task", "end"]


async def test_stashed_ask_is_part_of_a_circle() -> None:
    """L5: only the actor with the stash can reply to it."""

    async def stash(ctx: Ctx, message: Ask) -> None:
        if message.path:
            await ask_and_reply(ctx, message)
        else:
            ctx.stash.add(message)

    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        first, second = system.spawn(Behaviors.receive(ask_and_reply)), system.spawn(Behaviors.receive(stash))

        async def ask() -> None:
            with pytest.raises(ActorFailedError):  # because the actor with the stash has failed
                await system.ask(first, lambda r: Ask(r, second), timeout=1000.0)

        nursery.start_soon(ask)
        await wait_all_tasks_blocked()
        with pytest.raises(ActorFailedError, match="asks in a circle"):
            await system.ask(second, lambda r: Ask(r, first), timeout=1000.0)
