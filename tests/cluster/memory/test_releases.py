"""With `ClusterMemory`, a release that would misread or lose the values of the members is refused at its join (D20, W16)."""

from collections.abc import Callable
from dataclasses import make_dataclass
from typing import Any, cast

import pytest
import trio

from casty_trio import Actor, ActorContext, Behavior, Behaviors, ClusteredActorSystem, kept, message
from casty_trio._base.interfaces.events import HandOffAdvanced
from casty_trio._cluster.memory import NodeMemory, ValueGroup
from casty_trio._durable.engine.member_values import MemberValues
from casty_trio._durable.engine.type_records import TypeRecords
from casty_trio.errors import UsageError
from casty_trio.testing import Simulation, simulate
from tests.cluster.memory.counters import IDS, Counter, add_to_all, losses, memory_cluster, new_node, proxy, start
from tests.helpers.internals import kept_in_memory

each_kind = pytest.mark.parametrize("entity_id", ["sharded", None])


def cart_with(*fields: str) -> Any:
    """The class ``Cart`` of a release in which its value has these fields."""
    content: Any = message("shop:Content")(make_dataclass("Content", [(name, int, 0) for name in fields]))

    @message("shop:Cart")
    class Cart(Actor):
        value = kept(content)

        async def add(self) -> int:
            setattr(self.value, fields[0], getattr(self.value, fields[0]) + 1)
            await self.ctx.save()
            return int(getattr(self.value, fields[0]))

        async def where(self) -> str:
            return self.ctx.cluster.node_id

    return Cart


def release(cart: Any, entity_id: str | None) -> Callable[[ClusteredActorSystem], object]:
    return lambda node: node.spawn(Behaviors.singleton(cart) if entity_id is None else Behaviors.sharded(cart, num_shards=2))


@each_kind
def test_release_that_would_misread_a_value_is_refused_and_takes_none(entity_id: str | None) -> None:
    """D20."""
    old = cart_with("items")

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, release(old, entity_id), nodes=2) as cluster:
            await proxy(cluster.nodes["node-1"], old, entity_id).add()
            with pytest.raises(UsageError, match=r"Cart .* stored states"):
                await cluster.roll(release(cart_with("articles"), entity_id))
            await trio.sleep(10)
            assert await proxy(cluster.nodes["node-2"], old, entity_id).add() == 2

    simulate(scenario, seed=1)


def test_release_is_compared_with_all_earlier_ones_whose_nodes_have_left() -> None:
    """D20. The second release has never read the value."""
    first = cart_with("items")

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, release(first, "a"), nodes=2) as cluster:
            await cluster.nodes["node-1"].proxy(first, "a").add()
            await cluster.roll(release(cart_with("items", "coupons"), "a"))
            with pytest.raises(UsageError, match=r"Cart .* stored states"):
                await cluster.roll(release(cart_with("articles", "coupons"), "a"))

    simulate(scenario, seed=1)


def test_release_without_the_method_of_a_kept_timer_is_refused() -> None:
    """D20."""

    def alarm_with(method: str) -> Any:
        async def arm(self: Any) -> None:
            self.ctx.schedule_kept("ring", 60, getattr(self, method))
            await self.ctx.save()

        async def ring(self: Any) -> None:
            pass

        ring.__name__ = method
        return type("Alarm", (Actor,), {"value": kept(int), "arm": arm, method: ring})

    async def scenario(sim: Simulation) -> None:
        old = alarm_with("ring")
        async with memory_cluster(sim, release(old, "a"), nodes=2) as cluster:
            await cluster.nodes["node-1"].proxy(old, "a").arm()
            with pytest.raises(UsageError, match="has stored timers for the method ring"):
                await cluster.roll(release(alarm_with("buzz"), "a"))

    simulate(scenario, seed=1)


def test_node_fetches_no_values_before_its_checks_have_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    """D20."""
    before_check = MemberValues.before_check

    async def check_late(members: MemberValues, name: str) -> None:
        await trio.sleep(4)
        await before_check(members, name)

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim) as cluster, trio.open_nursery() as nursery:
            await add_to_all(cluster.nodes["node-1"])
            monkeypatch.setattr(MemberValues, "before_check", check_late)
            async with new_node(sim, "new") as new:
                start(new)
                await trio.sleep(2)
                nursery.start_soon(cluster.stop, "node-1")
                await trio.sleep(1)
                assert not kept_in_memory(new)
                assert set(await add_to_all(new)) == {2}

    simulate(scenario, seed=1)


def test_any_change_is_accepted_while_no_member_has_a_value() -> None:
    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, release(cart_with("items"), "a"), nodes=2) as cluster:
            await cluster.roll(lambda node: node.spawn(Behaviors.sharded(cart_with("articles"), num_shards=3)))

    simulate(scenario, seed=1)


def test_node_that_is_refused_late_hands_its_values_over(caplog: pytest.LogCaptureFixture) -> None:
    """D20."""
    old = cart_with("items")

    async def join(sim: Simulation) -> None:
        async with new_node(sim, "late") as late:
            start(late)
            await late.wait_for(2)
            assert kept_in_memory(late)
            release(cart_with("articles"), None)(late)
            await trio.sleep_forever()

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim) as cluster:
            node = cluster.nodes["node-1"]
            release(old, None)(node)
            await node.proxy(old).add()
            await add_to_all(node)
            await trio.sleep(6)
            with pytest.RaisesGroup(UsageError, allow_unwrapped=True, flatten_subgroups=True):
                await join(sim)
            assert set(await add_to_all(node)) == {2}
            assert not losses(caplog)

    simulate(scenario, seed=1)


@pytest.mark.parametrize("options", [{"num_shards": 8}, {"num_shards": 4, "role": "new"}], ids=["shards", "role"])
@pytest.mark.parametrize("is_early", [True, False], ids=["values before the join", "values after it"])
def test_other_shards_are_refused_while_a_member_has_values(options: dict[str, Any], is_early: bool) -> None:
    """D20."""

    async def join(sim: Simulation, counter: Counter) -> None:
        async with new_node(sim, "new", roles=["new"]) as new:
            new.spawn(Behaviors.sharded(Counter, **options))
            await trio.sleep(3)
            assert not is_early
            await counter.add()
            await trio.sleep(3)

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim) as cluster:
            counter = cluster.nodes["node-1"].proxy(Counter, "a")
            if is_early:
                await counter.where()  # a running actor may not have saved its value yet
            refusal = pytest.RaisesExc(UsageError, match="node-1 has its kept values with 4 shards and no role")
            with pytest.RaisesGroup(refusal, allow_unwrapped=True, flatten_subgroups=True):
                await join(sim, counter)

    simulate(scenario, seed=1)


def chosen(cart: Any) -> Callable[[ClusteredActorSystem], object]:
    """Like `release`, but a factory chooses the class, so it is checked only when its first actor starts."""

    def create(entity_id: str) -> Behavior[str]:
        return cast("Behavior[str]", Behaviors.of(cart))

    return lambda node: node.spawn(Behaviors.sharded(create, num_shards=4), "Cart")


def test_refusal_of_a_chosen_class_holds_no_calls_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """D20. Neither the actors of one shard nor the move of another delay the leave, although they wait for the check."""
    old, new = cart_with("items"), cart_with("articles")
    wait_decided = TypeRecords.wait_decided
    delays = iter([0.0, 0.3])

    async def fetch_second_late(records: TypeRecords) -> None:
        await trio.sleep(next(delays, 0.0))
        await wait_decided(records)

    async def join(sim: Simulation) -> None:
        async with new_node(sim, "late") as late, late.events(HandOffAdvanced) as events:
            chosen(new)(late)
            while getattr(await anext(events), "step", "") != "started":
                pass
            for each in IDS:
                late.tell(late.proxy(new, each).add)
            await trio.sleep_forever()

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, chosen(old)) as cluster:
            carts = [cluster.nodes["node-1"].proxy(old, each) for each in IDS]
            for cart in carts:
                await cart.add()
            await trio.sleep(6)
            monkeypatch.setattr(TypeRecords, "wait_decided", fetch_second_late)
            with pytest.RaisesGroup(UsageError, allow_unwrapped=True, flatten_subgroups=True), trio.fail_after(4):
                await join(sim)
            assert [await cart.add() for cart in carts] == [3] * len(IDS)

    simulate(scenario, seed=1)


def test_refusal_of_a_chosen_singleton_passes_its_value_on_immediately() -> None:
    """D20."""
    old = cart_with("items")

    def choose(cart: Any) -> Callable[[ClusteredActorSystem], object]:
        def setup(ctx: ActorContext[str]) -> Behavior[str]:
            return cast("Behavior[str]", Behaviors.of(cart))

        return lambda node: node.spawn(Behaviors.singleton(Behaviors.setup(setup)), "Cart")

    async def scenario(sim: Simulation) -> None:
        async with memory_cluster(sim, choose(old)) as cluster, trio.open_nursery() as nursery:
            await cluster.nodes["node-1"].proxy(old).add()
            with pytest.RaisesGroup(UsageError, allow_unwrapped=True, flatten_subgroups=True), trio.fail_after(6):
                async with new_node(sim, "next") as node:
                    choose(cart_with("articles"))(node)
                    await node.wait_for(2)
                    await cluster.start("node-2")
                    nursery.start_soon(cluster.stop, "node-1")
                    await trio.sleep_forever()
            assert await cluster.nodes["node-2"].proxy(old).add() == 2

    simulate(scenario, seed=1)


def test_check_finds_values_that_move_between_two_other_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """D20."""
    old = cart_with("items")
    fetch = NodeMemory.fetch

    async def scenario(sim: Simulation) -> None:
        async def fetch_after_a_leave(memory: NodeMemory, uid: int, group: ValueGroup, move: Any = None) -> bytes | None:
            if group.name == "Cart" and move is None and "node-1" in cluster.nodes:
                await cluster.stop("node-1")
            return await fetch(memory, uid, group, move)

        async with memory_cluster(sim, release(old, "a")) as cluster:
            await cluster.start("node-2")
            for each in IDS:
                if await cluster.nodes["node-1"].proxy(old, each).where() == "node-1":
                    await cluster.nodes["node-1"].proxy(old, each).add()
            monkeypatch.setattr(NodeMemory, "fetch", fetch_after_a_leave)
            with pytest.RaisesGroup(UsageError, allow_unwrapped=True, flatten_subgroups=True):
                async with new_node(sim, "new") as new:
                    release(cart_with("articles"), "a")(new)
                    await trio.sleep(10)

    simulate(scenario, seed=1)
