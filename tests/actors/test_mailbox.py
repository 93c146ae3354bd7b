"""Bounded mailboxes: overflow rules, and senders that wait for room (L4)."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorStopped, ActorSystem, Behavior, Behaviors, Mailbox
from casty_trio._base.errors import SelfAskError
from casty_trio.errors import MailboxFullError
from casty_trio.events import DeadLetter
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Gated, Get, Ref, assert_no_message_lost, recorder
from tests.helpers.internals import message_counts

pytestmark = pytest.mark.anyio


async def spawn_with_full_mailbox(system: ActorSystem, overflow: Any = "drop_new", capacity: int = 2) -> tuple[Gated, Ref]:
    """An actor that is handling a message, and whose mailbox is full."""
    gated = Gated()
    ref = system.spawn(gated.behavior, mailbox=Mailbox(capacity, overflow=overflow))
    ref.tell("in hand")
    await gated.started.wait()
    for number in range(capacity):
        ref.tell(number)
    return gated, ref


@pytest.mark.parametrize(
    ("overflow", "kept", "dropped"),
    [("drop_new", [0, 1], ["a", "b"]), ("drop_oldest", ["a", "b"], [0, 1]), ("reject", [0, 1], ["a", "b"])],
)
async def test_overflow_rule_selects_the_dropped_message(overflow: Any, kept: list[Any], dropped: list[Any]) -> None:
    """L4: a dropped message becomes a dead letter; `reject` also raises `MailboxFullError` at the sender."""
    dead_letters: list[DeadLetter] = []
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(dead_letters)), DeadLetter)
        gated, ref = await spawn_with_full_mailbox(system, overflow)
        for message in ("a", "b"):
            if overflow == "reject":
                with pytest.raises(MailboxFullError, match="is full"):
                    ref.tell(message)
            else:
                ref.tell(message)
            assert message_counts(system).queued >= 2
        await wait_all_tasks_blocked()
        assert [(letter.message, letter.recipient) for letter in dead_letters] == [(message, ref) for message in dropped]
        assert all("full" in letter.reason for letter in dead_letters)
        assert message_counts(system).queued == 2
        assert_no_message_lost(system)
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert gated.handled == ["in hand", *kept]


@pytest.mark.parametrize("overflow", ["drop_new", "drop_oldest", "reject"])
async def test_ended_asks_make_room_in_a_full_mailbox(overflow: Any) -> None:
    """L4: no other message is dropped for them."""
    gated = Gated()
    async with ActorSystem() as system:
        ref = system.spawn(gated.behavior, mailbox=Mailbox(2, overflow))
        ref.tell("in hand")
        await gated.started.wait()
        ref.tell("first")
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(system.ask, ref, Get)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        ref.tell("second")
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert gated.handled == ["in hand", "first", "second"]
        assert_no_message_lost(system)


async def test_full_mailbox_takes_the_events_about_its_own_ended_asks() -> None:
    """L4: more asks than its capacity have ended, because they return from the stash."""
    started, gate = anyio.Event(), anyio.Event()
    handled: list[Any] = []

    async def receive(ctx: Ctx, message: Any) -> None:
        if isinstance(message, Get):
            ctx.stash.add(message)
        elif message == "unstash":
            ctx.stash.unstash_all()
            started.set()
            await gate.wait()
        else:
            handled.append(message)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive), mailbox=Mailbox(1, "drop_oldest"))
        system.event_stream.subscribe(ref, DeadLetter)
        async with anyio.create_task_group() as nursery:
            for _ in range(3):
                nursery.start_soon(system.ask, ref, Get)
                await wait_all_tasks_blocked()
            ref.tell("unstash")
            await started.wait()
            nursery.cancel_scope.cancel()
        ref.tell("last")
        gate.set()
        await wait_all_tasks_blocked()
        assert handled == ["last"]


async def test_drop_oldest_drops_one_message_even_if_it_is_none() -> None:
    """L4, L37."""
    async with ActorSystem() as system:
        gated, ref = await spawn_with_full_mailbox(system, "drop_oldest", capacity=1)
        for message in (None, None, "last"):
            ref.tell(message)
        assert (message_counts(system).dead, message_counts(system).queued) == (3, 1)
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert gated.handled == ["in hand", "last"]


async def result_of(value: str) -> str:
    """Return the value."""
    return value


async def test_piped_results_need_no_room_in_the_mailbox() -> None:
    """L7: they are not dropped for newer messages either."""
    received: list[Any] = []
    gate = anyio.Event()

    async def receive(ctx: Ctx, message: Any) -> None:
        received.append(message)
        if message == "start":
            ctx.pipe_to_self(result_of("result"))
            await gate.wait()

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive), mailbox=Mailbox(1, "drop_oldest"))
        ref.tell("start")
        await wait_all_tasks_blocked()
        ref.tell("dropped")
        ref.tell("last")
        gate.set()
        await wait_all_tasks_blocked()
        assert received == ["start", "result", "last"]
        assert_no_message_lost(system)


async def test_piped_results_become_dead_letters_when_their_actor_stops() -> None:
    """L4: like all messages that it has not handled."""
    dead_letters: list[DeadLetter] = []
    gate = anyio.Event()

    async def receive(ctx: Ctx, message: Any) -> Any:
        ctx.pipe_to_self(result_of("unhandled"))
        await gate.wait()
        return Behaviors.stopped()

    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(dead_letters)), DeadLetter)
        system.spawn(Behaviors.receive(receive)).tell("start")
        await wait_all_tasks_blocked()
        gate.set()
        await wait_all_tasks_blocked()
        assert [letter.message for letter in dead_letters] == ["unhandled"]
        assert_no_message_lost(system)


async def test_waiting_senders_are_served_in_order() -> None:
    """L1, L4: `tell` does not overtake a sender that waits."""
    done: list[int] = []

    async def sender(number: int) -> None:
        await ref.send(f"sent {number}")
        done.append(number)

    async with ActorSystem() as system:
        gated, ref = await spawn_with_full_mailbox(system)
        async with anyio.create_task_group() as nursery:
            for number in range(10):
                nursery.start_soon(sender, number)
                await wait_all_tasks_blocked()
            assert done == []
            assert message_counts(system).queued == 2
            ref.tell("dropped")
            gated.gate.set()
        await wait_all_tasks_blocked()
        assert sorted(done) == list(range(10))
        assert gated.handled == ["in hand", 0, 1, *(f"sent {number}" for number in range(10))]
        assert message_counts(system).dead == 1


async def test_cancelled_send_delivers_nothing() -> None:
    """L4: the other waiting senders keep their order."""
    scopes = [anyio.CancelScope() for _ in range(5)]

    async def sender(number: int) -> None:
        with scopes[number]:
            await ref.send(f"sent {number}")

    async with ActorSystem() as system:
        gated, ref = await spawn_with_full_mailbox(system)
        async with anyio.create_task_group() as nursery:
            for number in range(5):
                nursery.start_soon(sender, number)
                await wait_all_tasks_blocked()
            for number in (0, 2, 4):
                scopes[number].cancel()
            await wait_all_tasks_blocked()
            gated.gate.set()
        await wait_all_tasks_blocked()
        assert gated.handled == ["in hand", 0, 1, "sent 1", "sent 3"]
        assert (message_counts(system).sent, message_counts(system).dead) == (5, 0)


@pytest.mark.parametrize("bounded", [True, False])
async def test_send_is_a_checkpoint_before_it_sends(bounded: bool) -> None:
    """L4: also if the mailbox has room or no limit."""
    received: list[Any] = []
    async with ActorSystem() as system:
        ref = system.spawn(recorder(received), mailbox=Mailbox(5) if bounded else None)
        with anyio.CancelScope() as scope:
            scope.cancel()
            await ref.send("never")
        await ref.send("sent")
        await wait_all_tasks_blocked()
        assert received == ["sent"]
        assert message_counts(system).sent == 1


async def test_messages_of_waiting_senders_become_dead_letters_at_stop() -> None:
    """L4: in order, and the senders continue."""
    dead_letters: list[DeadLetter] = []
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(dead_letters)), DeadLetter)
        gated, ref = await spawn_with_full_mailbox(system)
        async with anyio.create_task_group() as nursery:
            for number in range(3):
                nursery.start_soon(ref.send, f"sent {number}")
                await wait_all_tasks_blocked()
            nursery.start_soon(system.stop, ref)
            await wait_all_tasks_blocked()
            gated.gate.set()
        await wait_all_tasks_blocked()
        assert [letter.message for letter in dead_letters] == [0, 1, "sent 0", "sent 1", "sent 2"]
        assert_no_message_lost(system)
        await ref.send("late")
        assert message_counts(system).dead == 6


async def test_capacity_holds_for_senders_that_send_again_immediately() -> None:
    """L4."""
    max_queued, received = 0, list[Any]()

    def receive(ctx: Ctx, message: Any) -> None:
        nonlocal max_queued
        received.append(message)
        max_queued = max(max_queued, message_counts(system).queued)

    async def sender(sender_id: int) -> None:
        for number in range(50):
            await ref.send((sender_id, number))

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive), mailbox=Mailbox(3))
        async with anyio.create_task_group() as nursery:
            for sender_id in range(5):
                nursery.start_soon(sender, sender_id)
        await wait_all_tasks_blocked()
        assert max_queued <= 3
        for sender_id in range(5):
            assert [number for each_id, number in received if each_id == sender_id] == list(range(50))


@pytest.mark.parametrize("nested", [False, True])
async def test_actor_does_not_wait_for_room_in_its_own_mailbox(nested: bool) -> None:
    """L1: it would wait forever, also in a nursery of its handler."""
    raised = anyio.Event()

    async def send_to_itself(ctx: Ctx) -> None:
        await ctx.self.send("fits")
        with pytest.raises(SelfAskError, match="its own mailbox"):
            await ctx.self.send("has to wait")
        raised.set()

    async def receive(ctx: Ctx, message: str) -> None:
        if message == "go":
            async with anyio.create_task_group() as nursery:
                if nested:
                    nursery.start_soon(send_to_itself, ctx)
                else:
                    await send_to_itself(ctx)

    async with ActorSystem() as system:
        system.spawn(Behaviors.receive(receive), mailbox=Mailbox(1)).tell("go")
        with anyio.fail_after(5):
            await raised.wait()


async def test_default_mailbox_has_no_limit(autojump_clock: MockClock) -> None:
    """L4."""
    async with ActorSystem() as system:
        gated = Gated()
        ref = system.spawn(gated.behavior, mailbox=Mailbox())
        for number in range(5_000):
            ref.tell(number)
        assert (message_counts(system).queued, message_counts(system).dead) == (5_000, 0)


async def test_child_can_have_a_bounded_mailbox() -> None:
    """L4."""

    def setup(ctx: Ctx) -> Behavior[Any]:
        child = ctx.spawn(recorder([]), mailbox=Mailbox(1))
        for number in range(3):
            child.tell(number)
        return recorder([])

    async with ActorSystem() as system:
        system.spawn(Behaviors.setup(setup))
        await wait_all_tasks_blocked()
        assert message_counts(system).dead == 2


async def test_rejected_message_fails_the_actor_that_sent_it() -> None:
    """L2, L4: `MailboxFullError` in a handler is a failure of the sending actor only."""
    async with ActorSystem() as system, system.events(ActorStopped) as stops:
        _, ref = await spawn_with_full_mailbox(system, "reject")
        sender: Ref = system.spawn(Behaviors.receive(lambda ctx, message: ref.tell(message)))
        sender.tell("too much")
        async for stop in stops:
            assert isinstance(stop, ActorStopped)
            assert stop.ref == sender
            assert isinstance(stop.failure, MailboxFullError)
            break
        assert_no_message_lost(system)
        await system.stop(ref, grace=0)


class Stashing:
    """Stashes all messages until "open" arrives, then handles each of them after `gate` is set."""

    def __init__(self) -> None:
        self.gate = anyio.Event()
        self.handled = list[Any]()
        self.behavior: Behavior[Any] = Behaviors.receive(self._stash)

    def _stash(self, ctx: Ctx, message: Any) -> Any:
        if message != "open":
            ctx.stash.add(message)
            return None
        ctx.stash.unstash_all()
        return Behaviors.receive(self._handle)

    async def _handle(self, ctx: Ctx, message: Any) -> None:
        await self.gate.wait()
        self.handled.append(message)


async def spawn_with_unstashed_messages(system: ActorSystem, overflow: Any) -> tuple[Stashing, Any]:
    """An actor with capacity 2 that handles one of five unstashed messages, while four are queued."""
    stashing = Stashing()
    ref = system.spawn(stashing.behavior, mailbox=Mailbox(2, overflow=overflow))
    for number in range(5):
        ref.tell(number)
        await wait_all_tasks_blocked()
    ref.tell("open")
    await wait_all_tasks_blocked()
    return stashing, ref


async def test_drop_oldest_drops_unstashed_messages_first() -> None:
    """L4: each new message replaces one, so the mailbox does not grow."""
    dead_letters: list[DeadLetter] = []
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(dead_letters)), DeadLetter)
        stashing, ref = await spawn_with_unstashed_messages(system, "drop_oldest")
        for message in "abcdef":
            ref.tell(message)
            assert ref.cell.queued == 4
            assert_no_message_lost(system)
        await wait_all_tasks_blocked()
        assert [letter.message for letter in dead_letters] == [1, 2, 3, 4, "a", "b"]
        stashing.gate.set()
        await wait_all_tasks_blocked()
        assert stashing.handled == [0, "c", "d", "e", "f"]
        assert_no_message_lost(system)


@pytest.mark.parametrize("overflow", ["drop_new", "drop_oldest", "reject"])
async def test_senders_wait_while_unstashed_messages_exceed_the_capacity(overflow: Any) -> None:
    """L4: then they are admitted one by one, in order, and never above the capacity."""
    async with ActorSystem() as system:
        stashing, ref = await spawn_with_unstashed_messages(system, overflow)
        queued_counts, admitted = list[int](), list[str]()

        async def send(message: str) -> None:
            await ref.send(message)
            admitted.append(message)

        async with anyio.create_task_group() as nursery:
            for message in "abcde":
                nursery.start_soon(send, message)
                await wait_all_tasks_blocked()
            assert ref.cell.queued == 4
            assert not admitted
            stashing.gate.set()
            while len(admitted) < 5:
                await anyio.lowlevel.checkpoint()
                if admitted:
                    queued_counts.append(ref.cell.queued)
        await wait_all_tasks_blocked()
        assert stashing.handled == [0, 1, 2, 3, 4, *"abcde"]
        assert max(queued_counts) <= 2
        assert_no_message_lost(system)
