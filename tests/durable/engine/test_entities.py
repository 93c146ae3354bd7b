"""Durable entities in simulated clusters: moves and passivation."""

import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import anyio
import pytest

from casty_trio import (
    ActorContext,
    ActorRef,
    AllForOneStrategy,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    OneForOneStrategy,
    Passivation,
    SupervisionStrategy,
)
from casty_trio._actors.refs import instance_of
from casty_trio._stores.records import StateClaim
from casty_trio.cluster import daemon_id
from casty_trio.errors import ActorFailedError, AskError, OutcomeUnknownError, UnknownActorError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster
from tests.durable.engine.accounts import Balance, Command, Deposit, FaultyStore, account, account_entity, deposit
from tests.durable.engine.bank import NAMES, OWNERS, Bank
from tests.helpers.internals import entity_home, region_state
from tests.sim.shop import make_node

pytestmark = pytest.mark.anyio


def test_entity_keeps_its_state_on_another_node() -> None:
    """D3: the first node of the entity has crashed."""

    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            bank = Bank(sim, MemoryStore())
            await bank.start(nursery)
            assert await bank.ask("n1", deposit(5)) == 5
            home = bank.home
            other = next(name for name in NAMES if name != home)
            sim.host(home).crash()
            await anyio.sleep(20)  # until the others have removed it
            assert await bank.ask(other, deposit(5)) == 10
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_entity_starts_again_after_the_end_of_a_coordinator_whose_clock_was_ahead() -> None:
    """D3: only the store knows the term of this coordinator, because all nodes of its time have left."""

    def spawn_accounts(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(account_entity, num_shards=3, role="accounts"), "account")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", store=MemoryStore()) as nodes:

            async def deposit_at(name: str) -> int:
                system = nodes.systems[name]
                return await system.ask(system.entity_ref("account", "ann"), deposit(5), timeout=30)

            async def replace(old: str, new: str, **keywords: Any) -> None:
                nodes.start(new, seed_nodes=[nodes.systems[old].self_node.address], **keywords)
                await nodes.wait_formed(old, new)
                sim.host(old).terminate()
                await nodes.wait_formed(new)

            sim.host("n1").skew(365 * 24 * 3600)
            await nodes.form("n1", roles={"accounts"}, on_start=spawn_accounts)
            assert await deposit_at("n1") == 5
            await replace("n1", "n2")
            await replace("n2", "n3")
            await replace("n3", "n4", roles={"accounts"}, on_start=spawn_accounts)
            assert await deposit_at("n4") == 10

    simulate(scenario, 1)


@pytest.mark.parametrize("first_entity", ["before", "after"])
def test_entities_of_a_killed_node_return_soon_although_the_coordinator_has_run_none(first_entity: str) -> None:
    """It learns from another node that they are durable. Otherwise, it would wait until the killed node is removed."""

    def slow_account(entity_id: str) -> Behavior[Command]:
        async def start(ctx: ActorContext[Command]) -> Behavior[Command]:
            await anyio.sleep(1)  # until the node has reported that its shard is in use
            return account()

        return Behaviors.setup(start)

    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            bank = Bank(sim, MemoryStore())
            await bank.start(nursery)
            for system in bank.systems.values():
                system.spawn(Behaviors.sharded(slow_account, num_shards=3), "slow")
            await bank.systems["n1"].wait_for(len(NAMES))
            oldest, other, killed = sorted(NAMES, key=lambda name: bank.systems[name].self_node.age)
            homes = {owner: entity_home(bank.systems[oldest], "slow", owner) for owner in OWNERS}
            owners = {member.node_id: owner for owner, member in homes.items() if member is not None}

            async def ask_entity_of(home: str, asker: str) -> None:
                system = bank.systems[asker]
                await system.ask(system.entity_ref("slow", owners[home]), Balance, timeout=30)

            if first_entity == "before":
                await ask_entity_of(other, asker=other)
                await anyio.sleep(1)
            sim.host(killed).crash(reset=True)
            killed_at = anyio.current_time()
            if first_entity == "after":
                await anyio.sleep(4)  # the node is down
                nursery.start_soon(ask_entity_of, other, other)
            await ask_entity_of(killed, asker=oldest)
            assert anyio.current_time() - killed_at < 6.5  # it is removed after 7 s
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_passivated_entity_keeps_its_state() -> None:
    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            bank = Bank(sim, MemoryStore(), Passivation(idle=1.0))
            await bank.start(nursery)
            assert await bank.ask("n1", deposit(5)) == 5
            await anyio.sleep(5)
            assert not any(region_state(bank.systems[bank.home], "account").values())
            assert await bank.ask("n1", Balance) == 5
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_entity_stores_a_last_change_on_its_stop_message_and_ends() -> None:
    """S7: the ask is handled by the next instance."""
    got_stop_message = anyio.Event()

    def on_command(ctx: ActorContext[Any], stops: int, message: str | ActorRef[int]) -> int:
        if isinstance(message, ActorRef):
            message.tell(stops)
            return stops
        got_stop_message.set()
        ctx.passivate()
        return stops + 1

    def entity(entity_id: str) -> Behavior[str | ActorRef[int]]:
        return Behaviors.durable_state(initial_state=0, on_command=on_command)

    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            bank = Bank(sim, MemoryStore())
            await bank.start(nursery)
            system = bank.systems["n1"]
            system.spawn(Behaviors.sharded(entity, passivation=Passivation(idle=1.0), stop_message="stop"), "session")
            ann: ActorRef[Any] = system.entity_ref("session", "ann")
            assert await system.ask(ann, lambda reply_to: reply_to, timeout=30) == 0
            await got_stop_message.wait()
            assert await system.ask(ann, lambda reply_to: reply_to, timeout=1) == 1
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_paused_owner_confirms_no_lost_change() -> None:
    """D2: a node is paused while it handles a deposit, and another node takes over. All confirmed deposits remain."""

    async def scenario(sim: Simulation) -> None:
        confirmed: list[int] = []

        async def pay(bank: Bank, name: str, amount: int) -> None:
            try:
                await bank.ask(name, deposit(amount), timeout=60)
            except AskError:
                return
            confirmed.append(amount)

        async with anyio.create_task_group() as nursery:
            store = MemoryStore()
            bank = Bank(sim, store)
            await bank.start(nursery)
            await pay(bank, "n1", 100)
            home = bank.home
            other = next(name for name in NAMES if name != home)
            host = sim.host(home)
            nursery.start_soon(pay, bank, home, 20)
            host.pause()
            await anyio.sleep(20)
            await pay(bank, other, 5)
            host.resume()
            await anyio.sleep(70)
            assert {100, 5} <= set(confirmed)
            assert await bank.ask(other, Balance) == sum(confirmed)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1, quiet=True)


def open_accounts(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(account_entity, num_shards=4), "account")


def open_unstored_accounts(system: ClusteredActorSystem) -> None:
    """The same type as in `open_accounts`, in a version of the program in which it is not durable."""

    def count(entity_id: str, balance: int = 0) -> Behavior[Command]:
        def receive(ctx: ActorContext[Command], message: Command) -> Behavior[Command]:
            new_balance = balance + (message.amount if isinstance(message, Deposit) else 0)
            message.reply_to.tell(new_balance)
            return count(entity_id, new_balance)

        return Behaviors.receive(receive)

    system.spawn(Behaviors.sharded(count, num_shards=4), "account")


@asynccontextmanager
async def node_without_durable_accounts(sim: Simulation) -> AsyncGenerator[ClusteredActorSystem]:
    """A node that has got the shards of another one, on which the type "account" was durable and ann had 5 euros."""
    async with cluster(sim, store=MemoryStore()) as nodes:
        await nodes.form("n1", on_start=open_accounts)
        first = nodes.systems["n1"]
        assert await first.ask(first.entity_ref("account", "ann"), deposit(5)) == 5
        nodes.start("n2", on_start=open_unstored_accounts)
        await nodes.wait_formed("n1", "n2")
        sim.host("n1").terminate()
        await nodes.wait_formed("n2")
        yield nodes.systems["n2"]


def test_entity_with_a_stored_state_does_not_start_where_its_type_is_not_durable() -> None:
    """D3: in a rolling deploy that makes the type durable, it would start from nothing on the old nodes."""

    async def scenario(sim: Simulation) -> None:
        async with node_without_durable_accounts(sim) as system:
            with pytest.raises(ActorFailedError, match="has a stored state, and its type is not durable here"):
                await system.ask(system.entity_ref("account", "ann"), deposit(5))

    simulate(scenario, 1, quiet=True)


def test_entity_without_a_stored_state_starts_where_its_type_is_not_durable() -> None:
    async def scenario(sim: Simulation) -> None:
        async with node_without_durable_accounts(sim) as system:
            assert await system.ask(system.entity_ref("account", "bob"), deposit(5)) == 5

    simulate(scenario, 1, quiet=True)


def test_type_is_no_longer_durable_after_all_nodes_have_stopped() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, store=MemoryStore()) as nodes:
            await nodes.form("n1", on_start=open_accounts)
            system = nodes.systems["n1"]
            assert await system.ask(system.entity_ref("account", "ann"), deposit(5)) == 5
            sim.host("n1").terminate()
            await nodes.wait_ended("n1")
            await nodes.form("n2", on_start=open_unstored_accounts, seed_nodes=[])
            system = nodes.systems["n2"]
            assert await system.ask(system.entity_ref("account", "ann"), Balance) == 0

    simulate(scenario, 1, quiet=True)


def test_durable_entity_that_fails_while_its_shard_moves_gets_its_stop_message() -> None:
    """S7: it restarts on the old node, although messages for it go to the new one."""
    stopped: list[str] = []
    is_moving = anyio.Event()

    async def work() -> str:
        await is_moving.wait()
        return "fail"

    def on_command(ctx: ActorContext[str], state: int, message: str) -> int:
        if message == "work":
            ctx.pipe_to_self(work(), lambda result: result, lambda error: "error")
        elif message == "fail":
            raise ValueError(message)
        else:
            stopped.append(ctx.entity_info.entity_id)
            ctx.passivate()
        return state + 1

    def session(entity_id: str) -> Behavior[str]:
        durable = Behaviors.durable_state(initial_state=0, on_command=on_command)
        return Behaviors.supervise(durable, OneForOneStrategy())

    def on_start(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(session, num_shards=1, stop_message="stop"), "session")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=on_start, store=MemoryStore()) as nodes:
            await nodes.form("n1")
            nodes.systems["n1"].entity_ref("session", "ann").tell("work")
            nodes.start("n2")
            await nodes.wait_formed("n1", "n2")
            sim.host("n1").terminate()
            await anyio.sleep(1)
            is_moving.set()
            await nodes.wait_ended("n1")
            assert stopped == ["ann"]

    simulate(scenario, 1, quiet=True)


@dataclass(frozen=True)
class Link:
    """An order keeps the ref of a cart, if there is one, and replies with the last one."""

    cart: ActorRef[Any] | None
    reply_to: ActorRef[ActorRef[Any]]


def order(entity_id: str) -> Behavior[Link]:
    def on_command(ctx: ActorContext[Link], cart: ActorRef[Any] | None, message: Link) -> ActorRef[Any] | None:
        cart = message.cart or cart
        assert cart is not None
        message.reply_to.tell(cart)
        return cart

    return Behaviors.durable_state(initial_state=None, on_command=on_command)


async def test_stored_ref_can_be_read_after_its_type_was_removed() -> None:
    """Its messages are refused until a node has the type again."""
    store = MemoryStore()
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1", store=store) as system:
        system.spawn(Behaviors.sharded(account_entity), "cart")
        system.spawn(Behaviors.sharded(order), "order")
        cart: ActorRef[Command] = system.entity_ref("cart", "ann")
        cart = await system.ask(system.entity_ref("order", "1"), lambda reply_to: Link(cart, reply_to))
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1", store=store) as system:
        system.spawn(Behaviors.sharded(order), "order")
        cart = await system.ask(system.entity_ref("order", "1"), lambda reply_to: Link(None, reply_to))
        with pytest.raises(UnknownActorError, match="has no sharded type 'cart'"):
            await system.ask(cart, Balance)
        system.spawn(Behaviors.sharded(account_entity), "cart")
        assert await system.ask(cart, Balance) == 0


def test_singleton_is_durable_with_an_id() -> None:
    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            bank = Bank(sim, MemoryStore())
            await bank.start(nursery)
            central = Behaviors.singleton(account("central"))
            refs = {name: system.spawn(central, "central") for name, system in bank.systems.items()}
            assert await bank.systems["n1"].ask(refs["n1"], deposit(5), timeout=30) == 5
            oldest = min(bank.systems["n1"].members, key=lambda member: member.up_number).node_id
            other = next(name for name in NAMES if name != oldest)
            sim.host(oldest).crash()
            await anyio.sleep(20)
            assert await bank.systems[other].ask(refs[other], Balance) == 5
            nursery.cancel_scope.cancel()

    simulate(scenario, 1, quiet=True)


def clock(_: object, __: int = 0) -> Behavior[str]:
    """Counts the ticks of its own timer, so it needs no messages."""

    def start(ctx: ActorContext[str]) -> Behavior[str]:
        ctx.timers.periodic("tick", 1.0, "tick")
        return Behaviors.durable_state(initial_state=0, on_command=lambda ctx, ticks, message: ticks + 1)

    return Behaviors.setup(start)


@pytest.mark.parametrize(
    ("behavior", "entity_id", "returns"),
    [
        (Behaviors.sharded(clock, num_shards=3, remember_entities=True), "ann", False),
        (Behaviors.daemons(clock, 1, keep_alive=math.inf), daemon_id(0, 1), True),
    ],
    ids=["remembered entity", "daemon"],
)
def test_only_a_daemon_returns_after_an_operator_has_deleted_its_state(
    behavior: Behavior[Any], entity_id: str, returns: bool
) -> None:
    """S6: a daemon starts again, because no message would start it. An entity is no longer remembered."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with make_node(sim, store=store) as system:
            system.spawn(behavior, "clock")
            system.entity_ref("clock", entity_id).tell("tick")
            await anyio.sleep(10)
            assert await store.delete("clock", entity_id)
            await anyio.sleep(10)
            stored = await store.read("clock", entity_id)
            assert stored is not None
            assert (stored.state is not None) == returns

    simulate(scenario, 1)


def with_central(program: Callable[[ClusteredActorSystem, ActorRef[Command], MemoryStore], Awaitable[None]]) -> None:
    """Simulate a bank with a durable singleton. The program gets a node, the ref of the singleton, and the store."""

    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            store = MemoryStore()
            bank = Bank(sim, store)
            await bank.start(nursery)
            system = bank.systems["n1"]
            await program(system, system.spawn(Behaviors.singleton(account("central")), "central"), store)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1, quiet=True)


def test_singleton_continues_after_an_operator_has_deleted_its_state() -> None:
    """S8: it starts again, because no message would start it."""

    async def program(system: ClusteredActorSystem, central: ActorRef[Command], store: MemoryStore) -> None:
        assert await system.ask(central, deposit(5), timeout=30) == 5
        await store.delete("", "central")
        with pytest.raises(OutcomeUnknownError):
            await system.ask(central, deposit(1))
        assert await system.ask(central, deposit(2)) == 2

    with_central(program)


def test_singleton_that_loads_its_state_again_has_no_additional_watcher() -> None:
    async def program(system: ClusteredActorSystem, central: ActorRef[Command], store: MemoryStore) -> None:
        watchers: list[int] = []
        for _ in range(3):
            assert await system.ask(central, deposit(5), timeout=30) == 5
            instance: Any = instance_of(central)
            watchers.append(len(instance.cell.extras.watches.watchers))
            await store.delete("", "central")
            with pytest.raises(OutcomeUnknownError):
                await system.ask(central, deposit(1))
        assert watchers == [1, 1, 1]

    with_central(program)


def test_timer_takes_effect_once_if_a_singleton_loses_its_state_meanwhile() -> None:
    """D7: the singleton reads the fired timer again when it restarts."""

    def on_command(ctx: ActorContext[Any], ticks: int, message: str | ActorRef[int]) -> int:
        if isinstance(message, ActorRef):
            message.tell(ticks)
        elif message == "set":
            ctx.timers.once("timer", 1.0, "tick")
        return ticks + (message == "tick")

    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            store = FaultyStore()
            bank = Bank(sim, store)
            await bank.start(nursery)
            system = bank.systems["n1"]
            durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="central")
            central: ActorRef[Any] = system.spawn(Behaviors.singleton(durable), "central")
            central.tell("set")
            assert await system.ask(central, lambda reply_to: reply_to, timeout=30) == 0
            await store.claim([StateClaim("", "central", 1)])
            store.open_gate = anyio.Event()
            central.tell("change")
            await anyio.sleep(2)  # the timer has fired, and the actor waits for its change before it reads the message
            store.open_gate.set()
            await anyio.sleep(5)
            assert await system.ask(central, lambda reply_to: reply_to) == 1
            nursery.cancel_scope.cancel()

    simulate(scenario, 1, quiet=True)


@pytest.mark.parametrize("strategy", [OneForOneStrategy(), AllForOneStrategy()], ids=["own window", "shared window"])
def test_singleton_outlives_a_stored_timer_whose_handler_keeps_failing(strategy: SupervisionStrategy) -> None:
    """D8: the message fails more often than the strategy allows restarts."""

    def on_command(ctx: ActorContext[Any], count: int, message: str | ActorRef[int]) -> int:
        match message:
            case "set":
                ctx.timers.once("bad", 1.0, "bad")
                ctx.timers.once("good", 10.0, "good")
            case "bad":
                raise ValueError(message)
            case "good":
                return count + 1
            case ActorRef():
                message.tell(count)
        return count

    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            bank = Bank(sim, MemoryStore())
            await bank.start(nursery)
            system = bank.systems["n1"]
            durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="central")
            supervised = Behaviors.supervise(durable, strategy)
            central: ActorRef[Any] = system.spawn(Behaviors.singleton(supervised), "central")
            central.tell("set")
            await anyio.sleep(20)
            assert await system.ask(central, lambda reply_to: reply_to) == 1
            nursery.cancel_scope.cancel()

    simulate(scenario, 1, quiet=True)


def test_timer_is_not_active_after_the_change_that_has_set_it_is_lost() -> None:
    """Neither when the singleton starts again, nor later."""
    seen: list[bool] = []

    def on_command(ctx: ActorContext[str], count: int, message: str) -> int:
        if message == "set":
            ctx.timers.once("timer", 60.0, "tick")
        seen.append(ctx.timers.is_active("timer"))
        return count + 1

    def set_up(ctx: ActorContext[str]) -> Behavior[str]:
        seen.append(ctx.timers.is_active("timer"))
        return Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="central")

    async def scenario(sim: Simulation) -> None:
        async with anyio.create_task_group() as nursery:
            store = MemoryStore()
            bank = Bank(sim, store)
            await bank.start(nursery)
            central = bank.systems["n1"].spawn(Behaviors.singleton(Behaviors.setup(set_up)), "central")
            await anyio.sleep(5)
            await store.claim([StateClaim("", "central", 1)])  # another owner: the next change is refused
            for message in ("set", "look"):
                central.tell(message)
                await anyio.sleep(5)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1, quiet=True)
    assert seen == [False, True, False, False]
