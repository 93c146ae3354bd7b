"""Waiting and refused changes: they do not affect other actors, and each actor keeps the order of its changes."""

from collections.abc import Sequence
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, Directive, OneForOneStrategy
from casty_trio._durable.engine.deduplicating_handler import MAX_CHANGES
from casty_trio._stores.records import StateClaim, StateCommit, StoredState
from casty_trio.errors import ActorFailedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import wait_all_tasks_blocked
from tests.durable.engine.accounts import Balance, Command, Fail, FaultyStore, account, deposit

pytestmark = pytest.mark.anyio


class StrictStore(MemoryStore):
    """A store that accepts one row per actor in each call, as PostgreSQL does, and refuses large states."""

    async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
        assert len({claim.entity_id for claim in claims}) == len(claims)
        return await super().claim(claims)

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        assert len({commit.claim.entity_id for commit in commits}) == len(commits)
        if any(commit.state is not None and len(commit.state) > 1_000 for commit in commits):
            raise ValueError("too large")
        return await super().commit(commits)


async def test_actors_with_the_same_id_do_not_block_the_store(autojump_clock: MockClock) -> None:
    async with ActorSystem(store=StrictStore()) as system:
        for _ in range(3):
            system.spawn(account("ann")).tell(Balance(system.dead_letters))
        assert await system.ask(system.spawn(account("bob")), deposit(5), timeout=0.5) == 5


async def test_refused_state_stops_no_other_actor(autojump_clock: MockClock) -> None:
    def on_command(ctx: ActorContext[str], text: str, message: str) -> str:
        return message

    async with ActorSystem(store=StrictStore()) as system:
        accounts = [system.spawn(account(f"account-{number}")) for number in range(5)]
        system.spawn(Behaviors.durable_state(initial_state="", on_command=on_command, entity_id="text")).tell("x" * 2_000)
        for amount in (1, 2, 3):
            for each in accounts:
                assert await system.ask(each, deposit(1), timeout=60) == amount


async def test_deleted_events_stay_deleted_after_a_failure() -> None:
    def on_command(ctx: ActorContext[Any], total: int, message: Any) -> Behavior[Any]:
        action, reply_to = message
        match action:
            case "add":
                return Behaviors.persisted([1], reply=lambda: reply_to.tell(total + 1))
            case "delete":
                reply_to.tell(0)
                return Behaviors.deleted()
            case "fail":
                raise ValueError("no money")
            case _:
                reply_to.tell(total)
                return Behaviors.same()

    def on_event(total: int, event: int) -> int:
        return total + event

    counter = Behaviors.event_sourced(initial_state=0, on_command=on_command, on_event=on_event, entity_id="counter")
    strategy = OneForOneStrategy(decider=lambda failure: Directive.resume)
    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(Behaviors.supervise(counter, strategy))

        async def ask(action: str) -> int:
            total: int = await system.ask(ref, lambda reply_to: (action, reply_to))
            return total

        assert [await ask("add"), await ask("add"), await ask("delete")] == [1, 2, 0]
        with pytest.raises(ActorFailedError):
            await ask("fail")
        assert await ask("look") == 0


async def test_watching_ask_gets_its_reply_before_the_actor_stops() -> None:
    store = FaultyStore()
    async with ActorSystem(store=store) as system, anyio.create_task_group() as nursery:
        ann, replies = system.spawn(account("ann")), list[int]()
        await system.ask(ann, Balance)
        store.open_gate = anyio.Event()

        async def ask() -> None:
            replies.append(await system.ask(ann, deposit(5), watch=True))

        nursery.start_soon(ask)
        await wait_all_tasks_blocked()
        dead: ActorRef[int] = system.dead_letters
        ann.tell(Fail(dead))
        await wait_all_tasks_blocked()
        store.open_gate.set()
        await system.wait_stopped(ann)
        await wait_all_tasks_blocked()
        assert replies == [5]


async def test_ask_gets_its_reply_if_its_actor_is_cancelled_while_too_many_changes_wait(autojump_clock: MockClock) -> None:
    async def fail() -> None:
        await is_full.wait()
        raise ValueError

    def with_task(ctx: ActorContext[Command]) -> Behavior[Command]:
        ctx.start_soon(fail)
        return account("ann")

    is_full, store = anyio.Event(), FaultyStore()
    async with ActorSystem(store=store) as system, anyio.create_task_group() as nursery:
        ann, replies = system.spawn(Behaviors.setup(with_task)), list[int]()
        await system.ask(ann, Balance)

        async def ask() -> None:
            replies.append(await system.ask(ann, deposit(1), timeout=100))

        store.unavailable = True
        for _ in range(MAX_CHANGES - 1):
            ann.tell(deposit(1)(system.dead_letters))
        nursery.start_soon(ask)
        await wait_all_tasks_blocked()
        is_full.set()
        await system.wait_stopped(ann)
        store.unavailable = False
    assert replies == [MAX_CHANGES]
