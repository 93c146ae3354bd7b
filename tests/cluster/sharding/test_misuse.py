"""Misuse of sharded types, daemons and singletons: the error names the mistake and the solution."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, ClusteredActorSystem, ShardEnvelope, Topic
from casty_trio.errors import ActorFailedError, RequestRefusedError, SettingsError, UnsupportedTypeError, UsageError
from casty_trio.events import DeadLetter
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import PORT, Cluster
from tests.cluster.sharding.nodes import Runner
from tests.cluster.sharding.several_nodes import collect_events, run_cluster
from tests.helpers.internals import node_of
from tests.sim.shop import Carts, GetAll, Msg, Put, cart, entity_request, make_node

if TYPE_CHECKING:
    from fractions import Fraction


def listener() -> Behavior[str]:
    def receive(ctx: ActorContext[str], message: str) -> None: ...

    return Behaviors.receive(receive)


@pytest.mark.parametrize("how", ["stop", "wait_stopped"])
def test_stop_of_an_entity_raises(how: str, on_node: Runner) -> None:
    """S7: an entity stops itself, and its ref stays valid for its next actor."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        ref = node.entity_ref("cart", "a")
        with pytest.raises(UsageError) as caught:
            await (node.stop(ref) if how == "stop" else node.wait_stopped(ref))
        assert str(caught.value).startswith(
            "<EntityRef /cart/a> is an entity, which stops and starts again under the same ref"
        )
        assert "have it call ctx.passivate(), or return stopped(), on a message of yours" in str(caught.value)

    on_node(program)


@pytest.mark.parametrize(
    "behavior",
    [
        Behaviors.sharded(cart),
        Behaviors.daemons(lambda index, count: listener(), 3),
        Behaviors.singleton(listener()),
        Behaviors.broadcasted(listener()),
    ],
)
async def test_local_system_rejects_clustered_behaviours(behavior: Behavior[Any]) -> None:
    """S5, S8."""
    async with ActorSystem("local") as system:
        with pytest.raises(UsageError, match=r"spawned by a ClusteredActorSystem.*a fixture for a node"):
            system.spawn(behavior, "name")


def test_class_as_stop_message_raises() -> None:
    """L9."""
    expected = r"stop_message must be a message, such as Put\(\), and no class, not <class"
    with pytest.raises(SettingsError, match=expected):
        Behaviors.sharded(cart, stop_message=Put)
    with pytest.raises(SettingsError, match=expected):
        Behaviors.daemons(lambda index, count: listener(), 3, stop_message=Put)
    with pytest.raises(SettingsError, match=expected):
        Behaviors.singleton(listener(), stop_message=Put)


def test_message_to_all_daemons_raises(on_node: Runner) -> None:
    """L9: only single workers take messages."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        workers: ActorRef[Any] = node.spawn(Behaviors.daemons(numbered, 3), "workers")
        with pytest.raises(UsageError, match=r"^/workers takes messages by .worker\(index\), not str$"):
            workers.tell("work")

    on_node(program)


def numbered(index: int, count: int) -> Behavior[str]:
    return listener()


def test_missing_annotation_error_shows_an_example(on_node: Runner) -> None:
    """S5: for the factory of entities or of daemons."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        with pytest.raises(UnsupportedTypeError, match=r"def cart\(entity_id: str\) -> Behavior\[CartMessage\]"):
            node.spawn(Behaviors.sharded(lambda entity_id: listener()), "a")
        with pytest.raises(UnsupportedTypeError, match=r"def worker\(index: int, count: int\) -> Behavior\[Job\]"):
            node.spawn(Behaviors.daemons(lambda index, count: listener(), 3), "b")

    on_node(program)


def only_for_checkers(entity_id: str) -> Behavior[Fraction]:
    return Behaviors.ignore()


def test_error_says_that_an_annotation_needs_its_types_at_run_time(on_node: Runner) -> None:
    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        with pytest.raises(UnsupportedTypeError, match="import its types at run time, not only under TYPE_CHECKING"):
            node.spawn(Behaviors.sharded(only_for_checkers), "a")

    on_node(program)


def broken(entity_id: str) -> Behavior[Msg]:
    raise RuntimeError("no database")


def broken_setup(entity_id: str) -> Behavior[Msg]:
    return Behaviors.setup(lambda ctx: broken(entity_id))


@pytest.mark.parametrize("factory", [broken, broken_setup])
def test_ask_fails_with_the_error_of_the_factory(factory: Callable[[str], Behavior[Msg]], on_node: Runner) -> None:
    """L5: immediately, also if `Behaviors.setup` raises."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        region: ActorRef[ShardEnvelope[Msg]] = node.spawn(Behaviors.sharded(factory), "broken")
        await trio.sleep(1)
        with pytest.raises(ActorFailedError, match=r"/broken/a: failed before it could handle .*: no database") as caught:
            await node.ask(region, entity_request("a", GetAll))
        assert isinstance(caught.value.__cause__, RuntimeError)

    on_node(program)


def test_remote_message_without_an_envelope_is_refused() -> None:
    """W4: its sender cannot check it. The ask fails, and the type goes on."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.form("n1", "n2", on_start=lambda system: system.spawn(Behaviors.sharded(cart), "cart"))
        system, dead = cluster.systems["n2"], collect_events(cluster.systems["n1"], DeadLetter)
        region: ActorRef[Any] = system.resolve(f"casty://{system.name}@n1:{PORT}/cart")
        region.tell(Put(1))
        with pytest.raises(RequestRefusedError, match=r"/cart takes ShardEnvelope\(entity_id, message\), not GetAll"):
            await system.ask(region, GetAll)
        assert [event.recipient.path for event in dead] == ["/cart", "/cart"]
        expected = "/cart takes ShardEnvelope(entity_id, message), not "
        assert [event.reason for event in dead] == [f"{expected}{name}" for name in ("Put", "GetAll")]
        assert await system.ask(system.entity_ref("cart", "a"), GetAll) == ()

    run_cluster(2, scenario)


def test_publish_succeeds_although_a_sharded_type_subscribes() -> None:
    """W4: a type takes only envelopes, so its message becomes a dead letter. Other subscribers get theirs."""

    async def program(sim: Simulation) -> None:
        async with make_node(sim) as system:
            dead, received, topic = collect_events(system, DeadLetter), list[str](), Topic[str]("news")
            region: ActorRef[Any] = system.spawn(Behaviors.sharded(cart), "cart")

            def receive(ctx: ActorContext[str], message: str) -> None:
                received.append(message)

            system.pubsub.subscribe(topic, region)
            system.pubsub.subscribe(topic, system.spawn(Behaviors.receive(receive)))
            assert system.pubsub.publish(topic, "hello") == 2
            await trio.testing.wait_all_tasks_blocked()
            assert received == ["hello"]
            assert [event.reason for event in dead] == ["/cart takes ShardEnvelope(entity_id, message), not str"]

    simulate(program, 1)


def test_envelope_to_the_ref_of_an_entity_raises(on_node: Runner) -> None:
    """L9."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        ref: ActorRef[Any] = node.entity_ref("cart", "a")
        expected = r"^/cart/a is one entity: tell it the message itself; a ShardEnvelope is for /cart$"
        with pytest.raises(UsageError, match=expected):
            ref.tell(ShardEnvelope("a", Put(1)))
        with pytest.raises(UsageError, match=expected):
            await ref.send(ShardEnvelope("a", Put(1)))
        ref.tell(Put(1))  # a running entity takes any message, unless each one is checked
        if node_of(node).check.enabled:
            with pytest.raises(UsageError, match=expected):
                ref.tell(ShardEnvelope("a", Put(1)))

    on_node(program)


@pytest.mark.parametrize("wrong", ["mailbox", "handler"])
def test_singleton_with_invalid_arguments_is_refused(wrong: str, on_node: Runner) -> None:
    """S8: when it is spawned, and not when it starts. So its name stays free."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        invalid: Any = 5
        behavior = Behaviors.receive(invalid) if wrong == "handler" else listener()
        with pytest.raises(SettingsError, match=wrong):
            node.spawn(Behaviors.singleton(behavior), "boss", mailbox=invalid if wrong == "mailbox" else None)
        node.spawn(Behaviors.singleton(listener()), "boss")

    on_node(program)


def test_node_that_forgets_remembered_entities_logs_that(caplog: pytest.LogCaptureFixture) -> None:
    """S6: entities that move to a node without the setting wait for a message. Proxies have no entities."""

    async def scenario(cluster: Cluster) -> None:
        store = MemoryStore()
        for name, sharded in {
            "n1": Behaviors.sharded(cart, remember_entities=True),
            "n2": Behaviors.sharded(cart, remember_entities=True),
            "n3": Behaviors.sharded(cart, proxy=True),
            "n4": Behaviors.sharded(cart),
        }.items():
            cluster.start(name, on_start=lambda system, each=sharded: system.spawn(each, "cart"), store=store)
            await trio.sleep(3)  # so that the first node is the coordinator
        await cluster.wait_formed("n1", "n2", "n3", "n4")
        await trio.sleep(10)

    run_cluster(4, scenario)
    (line,) = [each for each in caplog.messages if "remember_entities=" in each]
    assert line.startswith("n4: 'cart' has remember_entities=True on n")
