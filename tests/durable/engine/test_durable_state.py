"""`Behaviors.durable_state` in one system: commits, recovery, owners and unavailable stores."""

import gc
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from dataclasses import dataclass, make_dataclass
from inspect import CORO_CLOSED, getcoroutinestate
from typing import Any
from weakref import WeakSet

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, Mailbox, OneForOneStrategy
from casty_trio._base.interfaces.events import StateRecovered
from casty_trio.errors import ActorFailedError, OutcomeUnknownError, RequestRefusedError, StoreUnavailableError
from casty_trio.events import StoreAvailable, StoreUnavailable
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestProbe, wait_all_tasks_blocked
from tests.durable.engine.accounts import Balance, Command, Deposit, Fail, FaultyStore, account, deposit

pytestmark = pytest.mark.anyio


@dataclass(frozen=True)
class Page:
    text: str = ""


async def test_actor_continues_from_its_stored_state() -> None:
    """D3: also in another system with the same store."""
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ann = system.spawn(account("ann"))
        assert await system.ask(ann, deposit(5)) == 5
    async with ActorSystem(store=store) as system:
        ann = system.spawn(account("ann"))
        assert await system.ask(ann, Balance) == 5
        assert await system.ask(system.spawn(account("bob")), Balance) == 0


async def test_reply_waits_for_the_commit() -> None:
    """D1: messages of a handler are sent after its state is stored."""
    store = FaultyStore()
    async with ActorSystem(store=store) as system, anyio.create_task_group() as nursery:
        ann, replies = system.spawn(account("ann")), list[int]()

        async def ask(make: Any) -> None:
            replies.append(await system.ask(ann, make, timeout=100))

        await system.ask(ann, Balance)
        store.open_gate = anyio.Event()
        nursery.start_soon(ask, deposit(5))
        await wait_all_tasks_blocked()
        nursery.start_soon(ask, Balance)  # the reply contains the new state, so it waits too
        await wait_all_tasks_blocked()
        assert replies == []
        store.open_gate.set()
        await wait_all_tasks_blocked()
        assert replies == [5, 5]


async def test_ask_that_a_handler_does_not_accept_fails_when_earlier_changes_are_stored() -> None:
    """D1: the error may depend on the new state."""

    def on_command(ctx: ActorContext[Any], is_closed: bool, message: str | ActorRef[int]) -> bool | Behavior[Any]:
        return True if message == "close" else Behaviors.unhandled()

    store = FaultyStore()
    async with ActorSystem(store=store) as system, anyio.create_task_group() as nursery:
        shop = system.spawn(Behaviors.durable_state(initial_state=False, on_command=on_command, entity_id="shop"))
        errors = list[Exception]()

        async def ask() -> None:
            with pytest.raises(RequestRefusedError) as caught:
                await system.ask(shop, lambda reply_to: reply_to, timeout=5)
            errors.append(caught.value)

        await ask()
        store.open_gate = anyio.Event()
        shop.tell("close")
        nursery.start_soon(ask)
        await wait_all_tasks_blocked()
        assert len(errors) == 1
        store.open_gate.set()
        await wait_all_tasks_blocked()
        assert len(errors) == 2


async def test_changes_during_a_commit_are_stored_together(autojump_clock: MockClock) -> None:
    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        ann = system.spawn(account("ann"))
        await system.ask(ann, Balance)
        store.open_gate = anyio.Event()
        async with anyio.create_task_group() as nursery:
            for _ in range(300):  # more than the limit of waiting changes
                nursery.start_soon(lambda: system.ask(ann, deposit(1), timeout=100))
            await wait_all_tasks_blocked()
            store.open_gate.set()
        assert store.commits <= 4
        assert await system.ask(ann, Balance) == 300


async def test_cancelled_actor_stops_its_children_before_its_hooks_run() -> None:
    """L10: also if the actor waits for a commit."""
    log = list[str]()

    def logged(behavior: Behavior[Any], name: str) -> Behavior[Any]:
        return Behaviors.with_lifecycle(behavior, post_stop=lambda ctx: log.append(name))

    def on_command(ctx: ActorContext[Any], count: int, amount: int) -> int:
        ctx.spawn(logged(Behaviors.ignore(), "child"))
        return count + amount

    store = FaultyStore()
    store.open_gate = anyio.Event()
    with anyio.CancelScope() as scope:
        async with ActorSystem(store=store) as system:
            durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="counter")
            system.spawn(logged(durable, "parent")).tell(1)
            await wait_all_tasks_blocked()
            scope.cancel()
    assert log == ["child", "parent"]


async def test_failed_handler_sends_nothing_and_changes_nothing() -> None:
    async with ActorSystem(store=MemoryStore()) as system:
        ann = system.spawn(Behaviors.supervise(account("ann"), OneForOneStrategy()))
        await system.ask(ann, deposit(5))
        with pytest.raises(ActorFailedError, match="no money"):
            await system.ask(ann, Fail)
        assert await system.ask(ann, Balance) == 5


@pytest.mark.parametrize("end", ["failure", "stop"])
async def test_piped_coroutine_that_cannot_start_is_closed(end: str) -> None:
    """Otherwise Python warns that it was never awaited. The handler fails, or the actor stops before the commit."""
    piped = list[Coroutine[Any, Any, None]]()

    def on_command(ctx: ActorContext[str], count: int, message: str) -> int:
        piped.append(wait())
        ctx.pipe_to_self(piped[0], lambda _: "done")
        if message == "failure":
            raise ValueError(message)
        return count + 1

    store = FaultyStore()
    async with ActorSystem(store=store) as system, anyio.create_task_group() as nursery:
        ref = system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="counter"))
        await wait_all_tasks_blocked()
        store.open_gate = anyio.Event()
        ref.tell(end)
        await wait_all_tasks_blocked()
        nursery.start_soon(system.stop, ref)
        await wait_all_tasks_blocked()
        store.open_gate.set()
    assert getcoroutinestate(piped[0]) == CORO_CLOSED


@pytest.mark.parametrize(("name", "message"), [("", "a message"), ("timer", object())])
async def test_handler_whose_timer_cannot_be_stored_changes_nothing(name: str, message: object) -> None:
    def on_command(ctx: ActorContext[Any], count: int, reply_to: ActorRef[int]) -> int:
        reply_to.tell(count + 1)
        if count == 1:
            ctx.timers.once(name, 1, message)
        return count + 1

    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="counter")
        counter = system.spawn(Behaviors.supervise(durable, OneForOneStrategy()))
        assert await system.ask(counter, lambda reply_to: reply_to) == 1
        for _ in range(2):
            with pytest.raises(ActorFailedError, match=r"a timer needs a name|object"):
                await system.ask(counter, lambda reply_to: reply_to)
    stored = await store.read("", "counter")
    assert stored is not None
    assert stored.revision == 1


def slow_account() -> Behavior[Command]:
    """An account that replies to a deposit after a second, by a timer."""

    def on_command(ctx: ActorContext[Command], balance: int, message: Command) -> int:
        if isinstance(message, Deposit):
            ctx.timers.once("later", 1, Balance(message.reply_to))
            return balance + message.amount
        message.reply_to.tell(balance)
        return balance

    return Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="slow")


async def test_timer_can_reply_to_an_ask(autojump_clock: MockClock) -> None:
    async with ActorSystem(store=MemoryStore()) as system:
        assert await system.ask(system.spawn(slow_account()), deposit(5)) == 5


async def test_reply_of_a_timer_is_a_dead_letter_after_a_restart(autojump_clock: MockClock) -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        with anyio.move_on_after(0.5):
            await system.ask(system.spawn(slow_account()), deposit(5))
    async with ActorSystem(store=store) as system:
        system.spawn(slow_account())
        await anyio.sleep(3)
        assert system.report().dead_letters == 1


async def test_message_of_a_timer_can_contain_the_ref_of_the_dead_letters(autojump_clock: MockClock) -> None:
    """A message that returns from the store contains it in place of a reply_to whose asker is gone."""
    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(slow_account())
        ref.tell(Deposit(5, system.dead_letters))
        assert await system.ask(ref, Balance) == 5
        await anyio.sleep(3)
        assert system.report().dead_letters == 1


async def test_state_object_changed_by_a_failed_handler_is_restored() -> None:
    def basket(entity_id: str) -> Behavior[str | ActorRef[int]]:
        def on_command(ctx: Any, items: list[str], message: str | ActorRef[int]) -> list[str] | Behavior[Any]:
            if not isinstance(message, str):
                message.tell(len(items))
                return Behaviors.same()
            items.append(message)
            if message == "bad":
                raise ValueError(message)
            return items

        return Behaviors.durable_state(initial_state=[], on_command=on_command, entity_id=entity_id)

    async with ActorSystem(store=MemoryStore()) as system:
        for entity_id, items in (("full", ("tea", "bad")), ("empty", ("bad",))):
            ref = system.spawn(Behaviors.supervise(basket(entity_id), OneForOneStrategy()))
            for item in items:
                ref.tell(item)
            assert await system.ask(ref, lambda reply_to: reply_to) == len(items) - 1


async def test_timers_tasks_and_messages_wait_for_the_commit() -> None:
    """D1 applies to everything that a handler starts, except children, watches and the stash."""
    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        probe: TestProbe[str] = TestProbe(system)

        async def work() -> str:
            return "piped"

        def on_command(ctx: ActorContext[str], count: int, message: str) -> int | Behavior[str]:
            if message != "start":
                probe.ref.tell(message)
                return Behaviors.same()
            ctx.timers.once("timer", 0, "timer")
            ctx.pipe_to_self(work())
            ctx.start_soon(lambda: probe.ref.send("task"))
            ctx.self.tell("self")
            return count + 1

        ref = system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="all"))
        ref.tell("first")
        assert await probe.expect(str) == "first"
        store.open_gate = anyio.Event()
        ref.tell("start")
        await wait_all_tasks_blocked()
        await probe.expect_none(within=0)
        store.open_gate.set()
        assert {await probe.expect(str) for _ in range(4)} == {"timer", "piped", "task", "self"}


@pytest.mark.parametrize("replies_first", [True, False])
async def test_message_that_is_replied_to_and_stashed_is_handled_again(replies_first: bool) -> None:
    """L4: the reply has not left yet when the message is stashed."""
    handled: list[str] = []

    def on_command(ctx: ActorContext[Any], count: int, message: Any) -> int:
        if message == "open":
            ctx.stash.unstash_all()
        elif count == 0:
            if replies_first:
                message.tell("accepted")
            ctx.stash.add(message)
            if not replies_first:
                message.tell("accepted")
        else:
            handled.append("again")
        return count + 1

    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="shop"))
        assert await system.ask(ref, lambda reply_to: reply_to) == "accepted"
        ref.tell("open")
        await wait_all_tasks_blocked()
        assert handled == ["again"]


async def test_message_that_is_replied_to_and_unstashed_immediately_is_handled_again() -> None:
    """L4: without a change to store, the reply leaves before the message is handled again."""
    handled: list[ActorRef[str]] = []

    def on_command(ctx: ActorContext[ActorRef[str]], count: int, message: ActorRef[str]) -> Behavior[ActorRef[str]]:
        handled.append(message)
        if len(handled) == 1:
            message.tell("accepted")
            ctx.stash.add(message)
            ctx.stash.unstash_all()
        return Behaviors.same()

    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="shop"))
        assert await system.ask(ref, lambda reply_to: reply_to) == "accepted"
        await wait_all_tasks_blocked()
        assert len(handled) == 2


async def test_stashed_message_of_a_failed_ask_is_not_handled_again() -> None:
    """The asker was told that nothing has changed, although the handler has replied."""
    handled: list[object] = []

    def on_command(ctx: ActorContext[Any], state: object, message: ActorRef[str]) -> object:
        handled.append(message)
        message.tell("accepted")
        ctx.stash.add(message)
        return object()  # cannot be stored

    async with ActorSystem(store=MemoryStore()) as system:
        durable = Behaviors.durable_state(initial_state=None, on_command=on_command, entity_id="shop")
        ref = system.spawn(Behaviors.supervise(durable, OneForOneStrategy()))
        with pytest.raises(ActorFailedError):
            await system.ask(ref, lambda reply_to: reply_to)
        await wait_all_tasks_blocked()
        assert len(handled) == 1


async def test_handler_receives_the_error_of_a_failed_task_as_a_message() -> None:
    """Also an error of this package, which marks a stored message that cannot be decoded."""
    error = StoreUnavailableError("no store")

    async def fail() -> None:
        raise error

    async with ActorSystem(store=MemoryStore()) as system:
        probe: TestProbe[Exception] = TestProbe(system)

        def on_command(ctx: ActorContext[Any], count: int, message: Any) -> int:
            if isinstance(message, Exception):
                probe.ref.tell(message)
            else:
                ctx.pipe_to_self(fail(), on_failure=lambda failure: failure)
            return count + 1

        system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="counter")).tell("start")
        assert await probe.expect(StoreUnavailableError) is error


async def wait() -> None:
    await anyio.lowlevel.checkpoint()


@pytest.mark.parametrize(
    "make",
    [lambda: None, wait, lambda: account("bob"), lambda: Behaviors.persisted([1])],
    ids=["none", "coroutine", "another behaviour", "events"],
)
async def test_wrong_result_of_a_handler_fails_with_an_explanation(make: Any) -> None:
    def on_command(ctx: Any, state: int, message: ActorRef[int]) -> Any:
        message.tell(1)
        return make()

    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="ann"))
        with pytest.raises(ActorFailedError, match=r"return the new state|ctx\.pipe_to_self|event_sourced"):
            await system.ask(ref, lambda reply_to: reply_to)


async def test_actor_starts_with_the_initial_state_after_a_deletion() -> None:
    def on_command(ctx: Any, state: int, message: ActorRef[int] | str) -> int | Behavior[Any]:
        if isinstance(message, str):
            return Behaviors.deleted() if message == "delete" else state + 1
        message.tell(state)
        return Behaviors.same()

    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ref: ActorRef[Any] = system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="x"))
        for message in ("add", "add", "delete", "add"):
            ref.tell(message)
        assert await system.ask(ref, lambda reply_to: reply_to) == 1
        assert (await store.read("", "x")) is not None


async def test_second_owner_stops_the_first() -> None:
    """D2: the last to load the state wins, and a change of the previous owner is refused."""
    store = MemoryStore()
    async with ActorSystem(store=store) as one, ActorSystem(store=store) as two:
        first = one.spawn(account("ann"))
        assert await one.ask(first, deposit(100)) == 100
        second = two.spawn(account("ann"))
        assert await two.ask(second, deposit(5)) == 105
        with pytest.raises(OutcomeUnknownError, match="another owner"):
            await one.ask(first, deposit(20))
        await one.wait_stopped(first)
        assert await two.ask(second, Balance) == 105


@pytest.mark.parametrize("failure", ["before", "after"])
async def test_commit_in_doubt_takes_effect_once(failure: Any) -> None:
    """D4: after a failed commit, the actor checks whether it has taken effect."""
    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        ann = system.spawn(account("ann"))
        await system.ask(ann, deposit(1))
        store.failures = [failure]
        assert await system.ask(ann, deposit(2)) == 3
        assert await system.ask(ann, Balance) == 3
    stored = await store.read("", "ann")
    assert stored is not None
    assert stored.revision == 2


async def test_commit_in_doubt_is_lost_if_another_owner_has_written() -> None:
    """D2, D4: the other owner keeps its claim."""
    store = FaultyStore()
    async with ActorSystem(store=store) as one, ActorSystem(store=store) as two:
        first = one.spawn(account("ann"))
        await one.ask(first, deposit(1))
        store.open_gate = anyio.Event()
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(_expect_unknown_outcome, one, first)
            await wait_all_tasks_blocked()
            gate, store.open_gate = store.open_gate, anyio.Event()
            store.open_gate.set()
            second = two.spawn(account("ann"))
            assert await two.ask(second, deposit(5)) == 6
            store.failures = ["before"]
            gate.set()
        assert await two.ask(second, deposit(5)) == 11


async def _expect_unknown_outcome(system: ActorSystem, ref: ActorRef[Any]) -> None:
    with pytest.raises(OutcomeUnknownError):
        await system.ask(ref, deposit(2))


async def test_ask_fails_with_the_reason_while_the_store_is_unavailable(autojump_clock: MockClock) -> None:
    """D5: the ask fails before its own time-out, and the actor continues when the store is available again."""
    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        async with system.events(StoreUnavailable) as failures, system.events(StoreAvailable) as recoveries:
            ann, bob = system.spawn(account("ann")), system.spawn(account("bob"))
            await system.ask(ann, deposit(1))
            store.unavailable = True
            with pytest.raises(StoreUnavailableError):
                await system.ask(ann, deposit(2), timeout=3)
            with pytest.raises(StoreUnavailableError):  # this actor cannot load its state
                await system.ask(system.spawn(account("eve")), Balance, timeout=3)
            failure = await anext(failures)
            assert isinstance(failure, StoreUnavailable)
            assert "the database is unavailable" in failure.reason
            store.unavailable = False
            recovery = await anext(recoveries)
            assert isinstance(recovery, StoreAvailable)
            assert recovery.seconds > 3
        assert await system.ask(ann, Balance) == 3
        assert await system.ask(bob, Balance) == 0


async def test_ask_with_a_short_timeout_gets_the_same_reason(autojump_clock: MockClock) -> None:
    """D5"""
    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        ann = system.spawn(account("ann"))
        await system.ask(ann, deposit(1))
        store.unavailable = True
        with pytest.raises(StoreUnavailableError):
            await system.ask(ann, deposit(1), timeout=1)
        for number in range(10):
            await anyio.sleep(0.03 * number)
            with pytest.raises(StoreUnavailableError):
                await system.ask(ann, deposit(1), timeout=0.1)
        store.unavailable = False


async def test_ask_fails_with_the_reason_while_the_actor_reads_a_timer(autojump_clock: MockClock) -> None:
    """D5: the actor has no changes, and waits for the message of the timer."""

    def on_command(ctx: ActorContext[Any], count: int, message: str | ActorRef[int]) -> int:
        if isinstance(message, ActorRef):
            message.tell(count)
        elif message == "set":
            ctx.timers.once("timer", 1.0, "tick")
        return count + (message == "tick")

    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        actor = system.spawn(Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="ann"))
        actor.tell("set")
        assert await system.ask(actor, lambda reply_to: reply_to) == 0
        store.unavailable = True
        await anyio.sleep(2)
        with pytest.raises(StoreUnavailableError):
            await system.ask(actor, lambda reply_to: reply_to)
        store.unavailable = False
        assert await system.ask(actor, lambda reply_to: reply_to) == 1


async def test_ask_fails_with_the_reason_while_the_store_hangs(autojump_clock: MockClock) -> None:
    """D5: the store neither returns nor fails."""
    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        ann = system.spawn(account("ann"))
        await system.ask(ann, deposit(1))
        await anyio.sleep(10)
        store.open_gate = anyio.Event()
        for _ in range(2):
            with pytest.raises(StoreUnavailableError, match=r"has not replied for .* may still be stored"):
                await system.ask(ann, deposit(2), timeout=3)
        store.open_gate.set()
        assert await system.ask(ann, Balance) == 5


async def test_full_mailbox_does_not_refuse_the_request_to_read_stored_messages(
    autojump_clock: MockClock,
) -> None:
    """The system sends this request, and no program could handle the error."""
    store, handled = FaultyStore(), list[str]()

    def on_command(ctx: ActorContext[str], count: int, message: str) -> int:
        if message == "set":
            ctx.timers.once("timer", 1.5, "timer")
        handled.append(message)
        return count + 1

    async with ActorSystem(store=store) as system:
        durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="ann")
        ann = system.spawn(durable, mailbox=Mailbox(1, overflow="reject"))
        ann.tell("set")
        await anyio.sleep(1)
        store.open_gate = anyio.Event()
        ann.tell("first")
        await anyio.sleep(0.75)  # the timer has fired; before the actor reads its message, it waits until "first" is stored
        ann.tell("second")
        await anyio.sleep(2)
        store.open_gate.set()
        await anyio.sleep(1)
    assert handled == ["set", "first", "timer", "second"]


async def test_recovery_is_reported() -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system, system.events(StateRecovered) as recovered:
        ann = system.spawn(account("ann"))
        event = await anext(recovered)
        assert isinstance(event, StateRecovered)
        assert event.ref == ann
        assert event.events == 0


async def test_actor_that_has_stored_nothing_leaves_no_row() -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ann = system.spawn(account("ann"))
        await system.ask(ann, Balance)
        await system.stop(ann)
        await wait_all_tasks_blocked()
    assert repr(store) == "<MemoryStore of 0 actors>"


class Shape(ABC):
    """A base class without fields."""

    @abstractmethod
    def area(self) -> float: ...


async def test_state_class_may_be_defined_after_the_start_of_other_actors(loop_name: str) -> None:
    def drawing(entity_id: str) -> Behavior[Any]:
        def on_command(ctx: Any, state: Shape | None, message: tuple[Shape, ActorRef[str]]) -> Shape:
            shape, reply_to = message
            reply_to.tell(type(shape).__name__)
            return shape

        return Behaviors.durable_state(initial_state=None, on_command=on_command, entity_id=entity_id)

    async with ActorSystem(store=MemoryStore()) as system:
        for name in (f"Circle_{loop_name}", f"Square_{loop_name}"):  # the classes of the other run may still exist
            cls: Any = make_dataclass(name, [("size", float)], bases=(Shape,), namespace={"area": lambda self: 1.0})
            ref = system.spawn(drawing(name))
            assert await system.ask(ref, lambda reply_to, cls=cls: (cls(1.0), reply_to)) == name


async def test_state_of_an_ended_actor_needs_no_garbage_collection() -> None:
    """A full collection is rare, and passivated entities may have large states."""
    states = WeakSet[Page]()

    def on_command(ctx: ActorContext[ActorRef[int]], state: Page, reply_to: ActorRef[int]) -> Any:
        states.add(state)
        reply_to.tell(len(state.text))
        return Behaviors.same() if state.text else Page("x")

    async with ActorSystem(store=MemoryStore()) as system:
        behavior = Behaviors.durable_state(initial_state=Page(), on_command=on_command, entity_id="ann")
        gc.disable()
        try:
            ref = system.spawn(behavior)
            assert [await system.ask(ref, lambda reply_to: reply_to) for _ in range(2)] == [0, 1]
            assert len(states) == 1
            await system.stop(ref)
            await wait_all_tasks_blocked()
            assert len(states) == 0
        finally:
            gc.enable()


async def test_actor_that_cannot_start_leaves_no_row() -> None:
    def on_command(ctx: Any, state: object, message: ActorRef[int]) -> object:
        return state

    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ref = system.spawn(Behaviors.durable_state(initial_state=object(), on_command=on_command, entity_id="ann"))
        with pytest.raises(ActorFailedError, match="object cannot be stored"):
            await system.ask(ref, lambda reply_to: reply_to)
        await wait_all_tasks_blocked()
    assert repr(store) == "<MemoryStore of 0 actors>"


async def test_durable_actor_needs_a_store_and_an_id() -> None:
    async with ActorSystem() as system:
        with pytest.raises(ActorFailedError, match="give its system a store"):
            await system.ask(system.spawn(account("ann")), Balance)
    async with ActorSystem(store=MemoryStore()) as system:
        with pytest.raises(ActorFailedError, match="entity_id="):
            await system.ask(system.spawn(account()), Balance)
