"""Asks of durable actors with an idempotency key (E3)."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import anyio
import pytest

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, ClusterClient, ShardEnvelope
from casty_trio._actors.asks.idempotency_keys import KEY_LIFETIME
from casty_trio.actors import Env
from casty_trio.errors import (
    ActorFailedError,
    AskTimeoutError,
    KeyReusedError,
    ReplyNotSentError,
    RequestRefusedError,
    SettingsError,
    StoreUnavailableError,
)
from casty_trio.events import DeadLetter
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.durable.engine.accounts import Balance, Command, Deposit, FaultyStore, account, account_entity, deposit
from tests.durable.engine.bank import NAMES, PORT, Bank
from tests.helpers.internals import entity_home

pytestmark = pytest.mark.anyio


@pytest.fixture
def store() -> FaultyStore:
    return FaultyStore()


@pytest.fixture
async def system(store: FaultyStore, autojump_clock: object) -> AsyncIterator[ActorSystem]:
    async with ActorSystem(store=store) as running:
        yield running


def scripted(step: Callable[[ActorContext[Any], int, ActorRef[Any]], int | Behavior[Any]]) -> Behavior[Any]:
    """A durable actor whose messages are reply refs."""

    def on_command(ctx: ActorContext[Any], state: int, message: ActorRef[Any]) -> int | Behavior[Any]:
        return step(ctx, state, message)

    return Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="scripted")


def itself(reply_to: ActorRef[Any]) -> ActorRef[Any]:
    return reply_to


async def test_second_ask_with_a_key_gets_the_first_reply_and_changes_nothing(system: ActorSystem) -> None:
    """E3."""
    ann = system.spawn(account("ann"))
    assert [await system.ask(ann, deposit(5), idempotency_key=key) for key in "abab"] == [5, 10, 5, 10]
    assert await system.ask(ann, Balance) == 10


async def test_key_with_other_arguments_raises(system: ActorSystem) -> None:
    """E3."""
    ann = system.spawn(account("ann"))
    await system.ask(ann, deposit(5), idempotency_key="a")
    with pytest.raises(KeyReusedError, match="use a new key"):
        await system.ask(ann, deposit(6), idempotency_key="a")
    assert await system.ask(ann, Balance) == 5


async def test_keys_count_for_each_actor_and_class_of_messages(system: ActorSystem) -> None:
    ann, bob = system.spawn(account("ann")), system.spawn(account("bob"))
    assert await system.ask(ann, deposit(5), idempotency_key="a") == 5
    assert await system.ask(bob, deposit(6), idempotency_key="a") == 6
    assert await system.ask(bob, Balance, idempotency_key="a") == 6


async def test_reply_is_stored_without_a_change_of_an_actor_that_has_no_state(system: ActorSystem) -> None:
    """E3."""
    ann = system.spawn(account("ann"))
    assert await system.ask(ann, Balance, idempotency_key="a") == 0
    await system.stop(ann)
    ann = system.spawn(account("ann"))
    await system.ask(ann, deposit(5))
    assert await system.ask(ann, Balance, idempotency_key="a") == 0


async def test_concurrent_asks_with_one_key_take_effect_once(system: ActorSystem, store: FaultyStore) -> None:
    """E3: the second ask arrives before the commit of the first one."""
    ann, replies = system.spawn(account("ann")), list[int]()

    async def ask() -> None:
        replies.append(await system.ask(ann, deposit(5), idempotency_key="a"))

    store.open_gate = anyio.Event()
    async with anyio.create_task_group() as tasks:
        for _ in range(3):
            tasks.start_soon(ask)
        await anyio.sleep(0.1)
        store.open_gate.set()
    assert (replies, await system.ask(ann, Balance)) == ([5, 5, 5], 5)


async def test_ask_whose_commit_has_an_unknown_result_takes_effect_once(system: ActorSystem, store: FaultyStore) -> None:
    """E3: the caller repeats the ask while the node finds out whether the commit has taken effect."""
    ann = system.spawn(account("ann"))
    await system.ask(ann, Balance)
    store.failures, store.open_gate = ["after"], anyio.Event()
    with pytest.raises(AskTimeoutError):
        await system.ask(ann, deposit(5), idempotency_key="a", timeout=0.1)
    store.open_gate.set()
    assert (await system.ask(ann, deposit(5), idempotency_key="a"), await system.ask(ann, Balance)) == (5, 5)


async def test_ask_with_a_key_names_the_outage_of_the_store(
    system: ActorSystem, store: FaultyStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def replies(ask_ids: object) -> None:
        raise ConnectionError("the database is unavailable")

    ann = system.spawn(account("ann"))
    await system.ask(ann, Balance)
    with monkeypatch.context() as outage:
        outage.setattr(store, "replies", replies)
        outage.setattr(store, "unavailable", True)
        with pytest.raises(StoreUnavailableError):
            await system.ask(ann, deposit(5), idempotency_key="a")


async def test_key_is_remembered_for_a_day(system: ActorSystem, store: FaultyStore) -> None:
    """E3."""
    ann = system.spawn(account("ann"))
    await system.ask(ann, deposit(5), idempotency_key="a")
    for seconds, balance in ((KEY_LIFETIME, 5), (600, 10)):
        await store.advance_age(await store.advance_age(0, 0), seconds)
        await anyio.sleep(100)
        assert await system.ask(ann, deposit(5), idempotency_key="a") == balance


async def test_key_is_remembered_after_a_deletion(system: ActorSystem) -> None:
    """D14."""
    runs: list[int] = []

    def erase(ctx: ActorContext[Any], state: int, reply_to: ActorRef[int]) -> int | Behavior[Any]:
        runs.append(state)
        reply_to.tell(len(runs))
        return Behaviors.deleted(events=True) if state else 1

    ref = system.spawn(scripted(erase))
    assert [await system.ask(ref, itself, idempotency_key=key) for key in "abab"] == [1, 2, 1, 2]


async def test_key_of_a_failed_handler_can_be_used_again(system: ActorSystem) -> None:
    failures = [ValueError("once")]

    def count(ctx: ActorContext[Any], state: int, reply_to: ActorRef[int]) -> int:
        reply_to.tell(state + 1)
        if failures:
            raise failures.pop()
        return state + 1

    ref = system.spawn(scripted(count))
    with pytest.raises(ActorFailedError):
        await system.ask(ref, itself, idempotency_key="a")
    await system.wait_stopped(ref)
    assert await system.ask(system.spawn(scripted(count)), itself, idempotency_key="a") == 1


async def test_reply_that_cannot_be_stored_fails_the_handler(system: ActorSystem) -> None:
    replies: list[object] = [0, object()]

    def count(ctx: ActorContext[Any], state: int, reply_to: ActorRef[object]) -> int:
        reply_to.tell(replies.pop() or state)
        return state + 1

    ref = system.spawn(scripted(count))
    with pytest.raises(ActorFailedError, match="idempotency key has to be stored"):
        await system.ask(ref, itself, idempotency_key="a")
    await system.wait_stopped(ref)
    assert await system.ask(system.spawn(scripted(count)), itself) == 0


async def test_ask_that_another_actor_has_replied_to_is_not_handled_again(system: ActorSystem) -> None:
    def reply(ctx: ActorContext[Any], reply_to: ActorRef[int]) -> Behavior[Any]:
        reply_to.tell(1)
        return Behaviors.same()

    def pass_on(ctx: ActorContext[Any], state: int, reply_to: ActorRef[int]) -> Behavior[Any]:
        helper.tell(reply_to)
        return Behaviors.same()

    helper, ref = system.spawn(Behaviors.receive(reply)), system.spawn(scripted(pass_on))
    assert await system.ask(ref, itself, idempotency_key="a") == 1
    with pytest.raises(ReplyNotSentError, match="has handled the message"):
        await system.ask(ref, itself, idempotency_key="a")


async def test_ask_id_follows_from_the_key(system: ActorSystem) -> None:
    ids: list[str] = []

    def ignore(ctx: ActorContext[Any], state: int, reply_to: ActorRef[int]) -> Behavior[Any]:
        ids.append(ctx.ask_id)
        return Behaviors.unhandled()

    ref = system.spawn(scripted(ignore))
    for key in "aab":
        with pytest.raises(RequestRefusedError):
            await system.ask(ref, itself, idempotency_key=key)
    assert ids[0] == ids[1] != ids[2]


async def test_key_passes_an_adapter(system: ActorSystem) -> None:
    def setup(ctx: ActorContext[Command]) -> Behavior[Command]:
        adapters.append(ctx.adapter(partial(Deposit, 5)))
        return account("ann")

    adapters: list[ActorRef[ActorRef[int]]] = []
    await system.ask(system.spawn(Behaviors.setup(setup)), Balance)
    assert [await system.ask(adapters[0], itself, idempotency_key=key) for key in "aab"] == [5, 5, 10]


async def test_actor_that_is_not_durable_refuses_a_key_and_the_dead_letter_has_the_message(system: ActorSystem) -> None:
    letters: list[DeadLetter] = []

    def keep(ctx: ActorContext[Any], message: Any) -> Behavior[Any]:
        letters.append(message)
        return Behaviors.same()

    ref = system.spawn(Behaviors.receive(keep))
    system.event_stream.subscribe(ref, DeadLetter)
    with pytest.raises(RequestRefusedError, match="not durable"):
        await system.ask(ref, deposit(5), idempotency_key="a")
    await anyio.sleep(1)
    assert [type(letter.message) for letter in letters] == [Deposit]


@pytest.mark.parametrize("key", ["", 5, "\ud800"], ids=["empty", "number", "surrogate"])
async def test_key_is_a_string(system: ActorSystem, key: Any) -> None:
    with pytest.raises(SettingsError, match="idempotency_key"):
        await system.ask(system.spawn(account("ann")), Balance, idempotency_key=key)


# --- In a cluster -----------------------------------------------------------------------------------------------------


def in_bank(scenario: Callable[[Simulation, Bank], Awaitable[None]]) -> None:
    async def run(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            bank = Bank(sim, MemoryStore())
            await bank.start(nursery)
            await scenario(sim, bank)
            nursery.cancel_scope.cancel()

    simulate(run, 1)


def in_envelope(reply_to: ActorRef[int]) -> ShardEnvelope[Command]:
    return ShardEnvelope("ann", Deposit(5, reply_to))


def test_key_counts_on_all_nodes_and_clients_and_after_a_crash() -> None:
    """E3."""

    async def scenario(sim: Simulation, bank: Bank) -> None:
        async def call(env: Env, name: str) -> None:
            async with ClusterClient(contact_points=[(others[0], PORT)], system_name="bank", env=env) as client:
                ann = client.entity_ref("account", "ann", num_shards=3)
                assert await client.ask(ann, deposit(5), idempotency_key="a", timeout=60) == 5
                with pytest.raises(KeyReusedError):
                    await client.ask(ann, deposit(6), idempotency_key="a")
                assert await client.ask(ann, Balance) == 5

        for name, node in bank.systems.items():
            assert await node.ask(node.entity_ref("account", "ann"), deposit(5), idempotency_key="a") == 5
            assert await node.ask(bank.refs[name], in_envelope, idempotency_key="a") == 5
            with pytest.raises(KeyReusedError):
                await node.ask(node.entity_ref("account", "ann"), deposit(6), idempotency_key="a")
        others = [name for name in NAMES if name != bank.home]
        sim.host(bank.home).crash()
        await sim.host("client").run(call)

    in_bank(scenario)


@pytest.mark.parametrize("kind", ["singleton", "extracted"])
def test_key_reaches_singletons_and_entities_whose_id_is_extracted(kind: Literal["singleton", "extracted"]) -> None:
    async def scenario(sim: Simulation, bank: Bank) -> None:
        behavior: Behavior[Any] = Behaviors.singleton(account("till"))
        if kind == "extracted":
            behavior = Behaviors.sharded(account_entity, num_shards=3, extract_entity_id=lambda message: "till")
        refs = {node: node.spawn(behavior, "till") for node in bank.systems.values()}
        assert [await node.ask(ref, deposit(5), idempotency_key="a", timeout=60) for node, ref in refs.items()] == [5, 5, 5]

    in_bank(scenario)


@dataclass(frozen=True)
class Enter:
    reply_to: ActorRef[int]


def door(entity_id: str) -> Behavior[Enter | str]:
    """Counts those who enter. They wait in the stash until the door gets a string."""

    def on_command(ctx: ActorContext[Enter | str], count: int, message: Enter | str) -> int | Behavior[Enter | str]:
        if isinstance(message, str):
            ctx.stash.unstash_all()
            return 0
        if count < 0:
            ctx.stash.add(message)
            return Behaviors.same()
        message.reply_to.tell(count + 1)
        return count + 1

    return Behaviors.durable_state(initial_state=-1, on_command=on_command)


def test_key_moves_with_the_stash() -> None:
    """E3: two asks with one key wait in the stash while the node of the entity leaves."""

    async def scenario(sim: Simulation, bank: Bank) -> None:
        refs = {name: node.spawn(Behaviors.sharded(door, num_shards=3), "door") for name, node in bank.systems.items()}
        await anyio.sleep(10)
        home = entity_home(bank.systems["n1"], "door", "front")
        assert home is not None
        node = next(node for name, node in bank.systems.items() if name != home.node_id)
        front: ActorRef[Enter | str] = node.entity_ref("door", "front")

        async def enter() -> None:
            assert await node.ask(front, Enter, idempotency_key="a", timeout=200) == 1

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(enter)
            tasks.start_soon(enter)
            await anyio.sleep(1)
            await bank.systems[home.node_id].stop(refs[home.node_id])
            await anyio.sleep(5)
            front.tell("open")
        assert await node.ask(front, Enter) == 2

    in_bank(scenario)
