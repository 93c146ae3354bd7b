"""Actor refs: equality, copies and addresses."""

import copy
import pickle
from dataclasses import asdict
from typing import Any

import pytest

from casty_trio import ActorAddress, ActorContext, ActorRef, ActorSystem, Behaviors, Mailbox
from casty_trio.events import DeadLetter
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Get, assert_no_message_lost, counter, recorder
from tests.helpers.event_loops import run, running_tasks
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("mailbox", [None, Mailbox(5)])
async def test_refs_are_equal_if_they_name_the_same_incarnation(mailbox: Mailbox | None) -> None:
    """L9."""
    async with ActorSystem("shop") as system, ActorSystem("shop") as other:
        ref = system.spawn(counter(), "cart", mailbox=mailbox)
        same = system.actor_at("/cart")
        ref_of_other_system = other.spawn(counter(), "cart", mailbox=mailbox)
        assert ref == same
        assert len({ref, same}) == 1
        assert ref != ref_of_other_system
        assert ref != "/cart"
        assert ref.path == "/cart"
        assert repr(ref).endswith("Ref /cart>")
        assert ref.address == ActorAddress("shop", "/cart", None, None, runtime_of(system).uid, ref.address.incarnation)
        assert ref.address.uri == "casty://shop/cart"
        await system.stop(ref)
        assert ref == same
        respawned = system.spawn(counter(), "cart", mailbox=mailbox)
        assert respawned != ref
        assert {ref, respawned} == {respawned, ref}
        assert len({ref, respawned}) == 2


async def test_messages_to_the_dead_letters_ref_are_published() -> None:
    """L4: from `tell` and `send`."""
    dead_letters: list[Any] = []
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(dead_letters)), DeadLetter)
        system.dead_letters.tell(1)
        await system.dead_letters.send(2)
        await wait_all_tasks_blocked()
        assert [letter.message for letter in dead_letters] == [1, 2]
        assert {letter.recipient for letter in dead_letters} == {system.dead_letters}
        assert (system.report().dead_letters, message_counts(system).dead) == (2, 0)


def test_ref_takes_messages_after_the_event_loop_has_ended(loop_name: str) -> None:
    """L4: they are dead letters, also if the actor has run a hook at its end."""

    async def main() -> tuple[ActorSystem, ActorRef[int]]:
        async with ActorSystem() as system:
            return system, system.spawn(Behaviors.with_lifecycle(counter(), post_stop=lambda ctx: None))

    system, ref = run(main, loop_name)
    ref.tell(1)
    assert system.report().dead_letters == 1


def test_reply_ref_takes_replies_after_the_event_loop_has_ended(loop_name: str) -> None:
    """L4: a second reply is a dead letter."""

    def reply(ctx: ActorContext[ActorRef[Any]], reply_to: ActorRef[Any]) -> None:
        reply_to.tell(reply_to)

    async def main() -> tuple[ActorSystem, ActorRef[int]]:
        async with ActorSystem() as system:
            return system, await system.ask(system.spawn(Behaviors.receive(reply)), lambda reply_to: reply_to)

    system, reply_to = run(main, loop_name)
    reply_to.tell(2)
    assert system.report().dead_letters == 1


async def test_refs_cannot_be_pickled() -> None:
    """The error says that refs travel in messages instead."""
    async with ActorSystem() as system:
        ref = system.spawn(counter(), "cart")
        for each in (ref, system.dead_letters):
            with pytest.raises(TypeError, match=r"Ref /.* cannot be pickled: .* in a message"):
                pickle.dumps(each)


@pytest.mark.parametrize("mailbox", [None, Mailbox(5)])
async def test_copying_a_ref_returns_the_same_ref(mailbox: Mailbox | None) -> None:
    """L4: for example, `dataclasses.asdict` copies everything in a message."""
    async with ActorSystem() as system:
        ref = system.spawn(counter(), mailbox=mailbox)
        copies: list[Any] = [copy.copy(ref), copy.deepcopy(ref), asdict(Get(ref))["reply_to"]]
        for each in copies:
            assert each is ref
            each.tell(1)
        total: int = await system.ask(ref, Get)
        assert total == 3
        assert_no_message_lost(system)


async def test_tasks_are_named_after_actors() -> None:
    """Tools that show tasks then name the actor that hangs."""
    async with ActorSystem() as system:
        system.spawn(counter(), "named")
        await wait_all_tasks_blocked()
        assert "/named" in {task.name for task in running_tasks()}
