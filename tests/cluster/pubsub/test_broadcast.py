"""Broadcasted actors: one on every node, all reached by one ref."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

import pytest
import trio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, ClusteredActorSystem, Mailbox
from casty_trio._base.env import Env
from casty_trio._base.errors import BroadcastAskTimeoutError, SelfAskError
from casty_trio._wire.serialization import refs
from casty_trio.actors import BroadcastRef
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    AskError,
    AskTimeoutError,
    BroadcastAskError,
    DecodeError,
    EncodeError,
    MailboxFullError,
    NameInUseError,
    OutcomeUnknownError,
    SettingsError,
    UnknownActorError,
    UnsupportedTypeError,
    UsageError,
)
from casty_trio.events import DeadLetter
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run
from tests.cluster.pubsub.broadcast_actors import (
    Count,
    Fail,
    GetNews,
    Hang,
    Message,
    News,
    Relay,
    broadcast_ref,
    listener,
    received_by,
    spawn_listener,
    wait_delivered,
)
from tests.helpers.internals import broadcast_ref_of, peer_statistics

THREE = ("n1", "n2", "n3")


async def start_listeners(nodes: Cluster, **keywords: Any) -> None:
    """Start three nodes with a listener each."""
    nodes.start(*THREE, on_start=spawn_listener, **keywords)
    await nodes.wait_formed(*THREE)


def test_message_reaches_every_member_once() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            broadcast_ref(nodes, "n1").tell(News(1))
            await broadcast_ref(nodes, "n1").send(News(2))
            broadcast_ref(nodes, "n1").tell(News(3))
            await wait_delivered()
            assert {name: await received_by(system) for name, system in nodes.systems.items()} == dict.fromkeys(
                THREE, (1, 2, 3)
            )

    run(scenario)


@pytest.mark.long
@pytest.mark.parametrize("block", range(4))
def test_c7_messages_sent_after_wait_for_reach_all_members(block: int) -> None:
    """C7: a node that has waited for five members and sends immediately reaches all five, in order. Runs 200 seeds."""
    names = ("n1", "n2", "n3", "n4", "n5")

    async def program(system: ClusteredActorSystem, received: dict[str, tuple[int, ...]]) -> None:
        ref = spawn_listener(system)
        await system.wait_for(5)
        if system.node_id == "n1":
            for number in range(150):
                ref.tell(News(number))
            assert await system.ask(ref, Count) == (150,) * 5
        else:
            await wait_delivered()
        received[system.node_id] = await received_by(system)
        await wait_delivered()

    async def scenario(sim: Simulation) -> None:
        received: dict[str, tuple[int, ...]] = {}

        async def node(name: str) -> None:
            async def host(env: Env, _: str) -> None:
                await trio.sleep(sim.rng(name).random())
                seeds = [("n1", 2_000), ("n2", 2_000)]
                async with ClusteredActorSystem(
                    "shop", name, 2_000, name, seed_nodes=seeds, insecure=True, env=env
                ) as system:
                    await program(system, received)

            await sim.host(name).run(host)

        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(node, name)
        assert received == dict.fromkeys(names, tuple(range(150)))

    for seed in range(50 * block, 50 * block + 50):
        run(scenario, seed)


def test_ask_returns_one_reply_per_member_sorted_by_address() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            for number, name in enumerate(THREE, 1):
                actor = nodes.systems[name].actor_at("/news")
                assert actor is not None
                for _ in range(number):
                    actor.tell(News(number))
            for name in THREE:
                system = nodes.systems[name]
                assert [member.node_id for member in system.members] == list(THREE)
                assert await system.ask(broadcast_ref(nodes, name), Count) == (1, 2, 3)
                assert await system.ask(broadcast_ref(nodes, name), Count) == (1, 2, 3)

    run(scenario)


def test_ask_arrives_after_earlier_messages_of_the_same_sender() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            for number in range(20):
                broadcast_ref(nodes, "n2").tell(News(number))
                assert await nodes.systems["n2"].ask(broadcast_ref(nodes, "n2"), Count) == (number + 1,) * 3

    run(scenario)


def test_member_without_the_actor_reports_a_dead_letter() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            nodes.start("n1", "n2", on_start=spawn_listener)
            nodes.start("n3")
            await nodes.wait_formed(*THREE)
            without_actor = nodes.systems["n3"]
            before = without_actor.report().dead_letters
            broadcast_ref(nodes, "n1").tell(News(1))
            await wait_delivered()
            assert without_actor.report().dead_letters == before + 1
            with pytest.raises(
                BroadcastAskError, match=r"2 of 3 members have replied to /news: n3: .*no such actor"
            ) as caught:
                await nodes.systems["n1"].ask(broadcast_ref(nodes, "n1"), Count)
            error = caught.value
            assert {member.node_id: reply for member, reply in error.replies.items()} == {"n1": 1, "n2": 1}
            assert {m.node_id: type(why) for m, why in error.missing.items()} == {"n3": UnknownActorError}
            assert not isinstance(error, TimeoutError)
            spawn_listener(without_actor)
            assert await nodes.systems["n1"].ask(broadcast_ref(nodes, "n1"), Count) == (1, 1, 0)

    run(scenario)


def test_sender_without_the_actor_reports_its_own_dead_letters() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            nodes.start("n1")
            await nodes.wait_formed("n1")
            system = nodes.systems["n1"]
            ref = broadcast_ref(nodes, "n1")
            async with system.events(DeadLetter) as letters:
                ref.tell(News(1))
                await ref.send(News(2))
                for number in (1, 2):
                    letter = await anext(letters)
                    assert isinstance(letter, DeadLetter)
                    assert letter.message == News(number)
            with pytest.raises(BroadcastAskError) as caught:
                await system.ask(ref, Count)
            assert [type(error) for error in caught.value.missing.values()] == [UnknownActorError]

    run(scenario)


def test_message_before_any_member_is_up_is_a_dead_letter() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n9") as nodes:
            nodes.start("n1", on_start=spawn_listener)
            await wait_delivered()
            system, ref = nodes.systems["n1"], broadcast_ref(nodes, "n1")
            ref.tell(News(1))
            await ref.send(News(2))
            assert system.report().dead_letters == 2
            assert await received_by(system) == ()
            with pytest.raises(BroadcastAskError, match="no member") as caught:
                await system.ask(ref, Count)
            assert caught.value.replies == caught.value.missing == {}

    run(scenario)


def test_ask_timeout_carries_the_replies_received_in_time() -> None:
    def ignore(ctx: ActorContext[Message], message: Message) -> None: ...

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            nodes.start("n1", "n3", on_start=spawn_listener)
            nodes.start("n2", on_start=lambda system: system.spawn(Behaviors.broadcasted(Behaviors.receive(ignore)), "news"))
            await nodes.wait_formed(*THREE)
            system, ref = nodes.systems["n1"], broadcast_ref(nodes, "n1")
            before = trio.current_time()
            with pytest.raises(BroadcastAskTimeoutError) as caught:
                await system.ask(ref, Count, timeout=2.0)
            assert trio.current_time() == before + 2.0
            assert isinstance(caught.value, AskTimeoutError)
            assert [member.node_id for member in caught.value.replies] == ["n1", "n3"]
            assert [member.node_id for member in caught.value.missing] == ["n2"]
            with pytest.raises(AskTimeoutError):
                await system.ask(ref, Count, timeout=2.0)
            assert system.report().open_asks == 0

    run(scenario)


def test_ask_error_carries_the_replies_of_members_that_did_not_fail() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            system = nodes.systems["n2"]
            asked: list[int] = []

            def fail_one(reply_to: ActorRef[int]) -> Message:
                asked.append(1)
                return Fail(reply_to) if len(asked) == 2 else Count(reply_to)

            with pytest.raises(BroadcastAskError) as caught:
                await system.ask(broadcast_ref(nodes, "n2"), fail_one)
            assert list(caught.value.replies.values()) == [0, 0]
            [failed] = caught.value.missing.values()
            assert isinstance(failed, ActorFailedError)
            with pytest.raises(BroadcastAskError) as caught:
                # Without a restart strategy, the failed actor has stopped.
                await system.ask(broadcast_ref(nodes, "n2"), Count)
            [stopped] = caught.value.missing.values()
            assert isinstance(stopped, AskError)

    run(scenario)


def test_ask_reports_unknown_outcome_for_a_crashed_member() -> None:
    """K5: nobody knows whether the crashed member has received the message."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            system = nodes.systems["n1"]
            started = trio.current_time()

            async def crash() -> None:
                await trio.sleep(1.0)
                sim.host("n3").crash()

            async with trio.open_nursery() as nursery:
                nursery.start_soon(crash)
                with pytest.raises(BroadcastAskError) as caught:
                    await system.ask(broadcast_ref(nodes, "n1"), Hang, timeout=60.0)
                assert trio.current_time() - started == 60.0
                unknown = [error for error in caught.value.missing.values() if isinstance(error, OutcomeUnknownError)]
                assert len(unknown) == 1
            await nodes.wait_formed("n1", "n2")
            assert await system.ask(broadcast_ref(nodes, "n1"), Count) == (0, 0)

    run(scenario)


def test_ask_error_names_a_restarted_member_once() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            sim.host("n3").crash(reset=True)
            await nodes.wait_ended("n3")
            nodes.start("n3")
            with pytest.raises(BroadcastAskError) as caught:
                await nodes.systems["n1"].ask(broadcast_ref(nodes, "n1"), Count)
            assert str(caught.value) == "2 of 3 members have replied to /news: n3: it has started again"

    run(scenario)


def test_watching_ask_ends_when_the_actors_stop() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)

            async def stop() -> None:
                await trio.sleep(1.0)
                for system in nodes.systems.values():
                    actor = system.actor_at("/news")
                    assert actor is not None
                    await system.stop(actor)

            started = trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stop)
                with pytest.raises(BroadcastAskError) as caught:
                    await nodes.systems["n1"].ask(broadcast_ref(nodes, "n1"), Hang, timeout=60.0, watch=True)
            assert trio.current_time() - started < 2.0
            assert {type(error) for error in caught.value.missing.values()} == {ActorStoppedError}

    run(scenario)


def test_cancelled_ask_leaves_no_pending_asks() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            system = nodes.systems["n1"]
            with trio.move_on_after(1.0):
                await system.ask(broadcast_ref(nodes, "n1"), Hang, timeout=60.0, watch=True)
            assert system.report().open_asks == 0
            assert sum(peer.asks for peer in peer_statistics(system)) == 0

    run(scenario)


def test_cancelled_call_raises_cancelled_without_a_group() -> None:
    """So ``except trio.Cancelled`` in the program catches it, as for other refs."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            system, ref = nodes.systems["n1"], broadcast_ref(nodes, "n1")
            for call in (partial(system.ask, ref, Hang), partial(ref.send, News(1))):
                with trio.CancelScope() as scope:
                    scope.cancel()
                    with pytest.raises(trio.Cancelled):
                        await call()

    run(scenario)


def test_broadcasted_actor_cannot_ask_itself() -> None:
    async def scenario(sim: Simulation) -> None:
        raised: list[type[BaseException]] = []

        def self_asking() -> Behavior[Count]:
            async def receive(ctx: ActorContext[Count], message: Count) -> None:
                ref = broadcast_ref_of(cast("ClusteredActorSystem", ctx.system), "news")
                try:
                    await ctx.ask(ref, Count)
                except SelfAskError as error:
                    raised.append(type(error))
                message.reply_to.tell(0)

            return Behaviors.receive(receive)

        def start(system: ClusteredActorSystem) -> None:
            system.spawn(Behaviors.broadcasted(self_asking()), "news")

        async with cluster(sim) as nodes:
            nodes.start("n1", "n2", on_start=start)
            await nodes.wait_formed("n1", "n2")
            actor = nodes.systems["n2"].actor_at("/news")
            assert actor is not None
            with trio.fail_after(3):
                assert await nodes.systems["n2"].ask(actor, Count) == 0
        assert raised == [SelfAskError]

    run(scenario)


def test_broadcast_ref_in_a_message_reaches_all_members() -> None:
    """W8: the ref that another node receives is equal to its own."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            n1, n2 = nodes.systems["n1"], nodes.systems["n2"]
            assert broadcast_ref(nodes, "n1") == broadcast_ref(nodes, "n2")
            assert hash(broadcast_ref(nodes, "n1")) == hash(broadcast_ref(nodes, "n2"))
            other: ActorRef[Any] = n1.resolve(f"casty://shop@n2:{n2.address.port}/news")
            other.tell(Relay(broadcast_ref(nodes, "n1"), 7))
            await wait_delivered()
            assert [await received_by(system) for system in nodes.systems.values()] == [(7,)] * 3

    run(scenario)


@pytest.mark.parametrize("checked", [False, True])
def test_check_serialization_applies_to_local_delivery(checked: bool) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, check_serialization=checked) as nodes:
            nodes.start("n1", on_start=spawn_listener)
            await nodes.wait_formed("n1")
            ref: Any = broadcast_ref(nodes, "n1")
            unencodable: Any = News(object())  # type: ignore[arg-type]
            if checked:
                with pytest.raises(EncodeError):
                    ref.tell(unencodable)
                with pytest.raises(EncodeError):
                    await ref.send(unencodable)
            else:
                ref.tell(unencodable)
                await ref.send(unencodable)
            actor = nodes.systems["n1"].actor_at("/news")
            assert actor is not None
            assert await nodes.systems["n1"].ask(actor, Count) == (0 if checked else 2)

    run(scenario)


def test_unencodable_message_reaches_no_other_node() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, check_serialization=False) as nodes:
            await start_listeners(nodes)
            ref: Any = broadcast_ref(nodes, "n1")
            unencodable: Any = News(object())  # type: ignore[arg-type]
            with pytest.raises(EncodeError):
                ref.tell(unencodable)
            with pytest.raises(EncodeError):
                await ref.send(unencodable)
            with pytest.raises(EncodeError):
                await nodes.systems["n1"].ask(ref, lambda _: unencodable)
            await wait_delivered()
            counts = [await received_by(system) for name, system in nodes.systems.items() if name != "n1"]
            assert counts == [(), ()]
            assert nodes.systems["n1"].report().open_asks == 0

    run(scenario)


def test_mailbox_setting_applies_to_the_local_actor() -> None:
    async def scenario(sim: Simulation) -> None:
        def start(system: ClusteredActorSystem) -> None:
            system.spawn(Behaviors.broadcasted(listener()), "news", mailbox=Mailbox(2, overflow="reject"))

        async with cluster(sim) as nodes:
            nodes.start("n1", on_start=start)
            await nodes.wait_formed("n1")
            ref = broadcast_ref(nodes, "n1")
            ref.tell(News(1))
            ref.tell(News(2))
            with pytest.raises(MailboxFullError):
                ref.tell(News(3))
            await ref.send(News(4))
            assert await received_by(nodes.systems["n1"]) == (1, 2, 4)

    run(scenario)


def test_unreachable_member_does_not_delay_delivery_to_others() -> None:
    """W6: the message reaches the unreachable member after the network has healed."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            nodes.split(["n1"], ["n3"])
            await broadcast_ref(nodes, "n1").send(News(1))
            await trio.sleep(0.5)
            assert await received_by(nodes.systems["n2"]) == (1,)
            nodes.heal(["n1"], ["n3"])
            await wait_delivered()
            assert await received_by(nodes.systems["n3"]) == (1,)

    run(scenario)


async def stop_n1(nodes: Cluster, clean_up: Callable[[ActorContext[Any]], Awaitable[None]]) -> None:
    """Stop n1. One of its actors runs ``clean_up`` when the node has already left the cluster."""

    async def post_stop(ctx: ActorContext[Any]) -> None:
        assert system.members == ()
        await clean_up(ctx)

    system = nodes.systems["n1"]
    system.spawn(Behaviors.with_lifecycle(Behaviors.ignore(), post_stop=post_stop))
    nodes.sim.host("n1").terminate()
    await nodes.wait_ended("n1")
    await wait_delivered()


def test_tell_and_send_of_a_stopping_node_reach_the_members_that_were_up() -> None:
    async def scenario(sim: Simulation) -> None:
        async def announce(ctx: ActorContext[Any]) -> None:
            news.tell(News(1))
            await news.send(News(2))

        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            news = broadcast_ref(nodes, "n1")
            await stop_n1(nodes, announce)
            assert [await received_by(nodes.systems[name]) for name in ("n2", "n3")] == [(1, 2), (1, 2)]

    run(scenario)


def test_ask_of_a_stopping_node_fails_because_it_has_no_members() -> None:
    errors: list[AskError] = []

    async def scenario(sim: Simulation) -> None:
        async def count(ctx: ActorContext[Any]) -> None:
            try:
                await ctx.ask(news, Count)
            except AskError as error:
                errors.append(error)

        async with cluster(sim) as nodes:
            await start_listeners(nodes)
            news = broadcast_ref(nodes, "n1")
            await stop_n1(nodes, count)

    run(scenario)
    [error] = errors
    assert "no member" in str(error)


# --- Invalid use ---------------------------------------------------------------------------------------------------------


def test_broadcasted_behaviour_needs_message_types_and_a_unique_name() -> None:
    def unannotated() -> Behavior[Any]:
        return Behaviors.receive(lambda ctx, message: None)

    async def scenario(sim: Simulation) -> None:
        def start(system: ClusteredActorSystem) -> None:
            with pytest.raises(UnsupportedTypeError, match=r"annotate its handler .*messages="):
                system.spawn(Behaviors.broadcasted(unannotated()), "unannotated")
            with pytest.raises(UsageError, match="needs a name"):
                system.spawn(Behaviors.broadcasted(listener()))
            spawn_listener(system)
            with pytest.raises(NameInUseError):
                spawn_listener(system)

        async with cluster(sim) as nodes:
            nodes.start("n1", on_start=start)
            await nodes.wait_formed("n1")
            nodes.start(
                "n2",
                messages=[News],
                on_start=lambda system: system.spawn(Behaviors.broadcasted(unannotated()), "unannotated"),
            )
            await nodes.wait_formed("n1", "n2")

    run(scenario)


def test_broadcasted_refuses_factories_and_other_spawnables() -> None:
    wrong: Any = listener
    with pytest.raises(SettingsError):
        Behaviors.broadcasted(wrong)
    with pytest.raises(SettingsError):
        Behaviors.broadcasted(Behaviors.broadcasted(listener()))
    with pytest.raises(SettingsError):
        Behaviors.broadcasted(Behaviors.sharded(lambda entity_id: listener(), num_shards=1))


def test_broadcast_refs_are_unpacked_and_checked() -> None:
    assert refs.unpack_broadcast(memoryview(refs.pack_broadcast("news")[1])) == "news"
    for payload in (b"", b"a/b", b"\xff"):
        with pytest.raises(DecodeError):
            refs.unpack_broadcast(memoryview(payload))


def test_message_types_are_taken_from_the_handler() -> None:
    async def set_up(ctx: ActorContext[int | str]) -> Behavior[int | str]:
        return Behaviors.ignore()

    class Method:
        def receive(self, ctx: ActorContext[int], message: int) -> None: ...

    def bare(ctx, message): ...  # type: ignore[no-untyped-def]

    def nothing() -> None: ...

    def types(behavior: Behavior[Any]) -> tuple[Any, ...]:
        return Behaviors.broadcasted(behavior).message_types

    assert types(listener()) == (News, GetNews, Count, Fail, Hang, Relay)
    assert set(types(Behaviors.setup(set_up))) == {int, str}  # `typing` may reuse `str | int` of another test
    assert types(Behaviors.with_lifecycle(Behaviors.receive(Method().receive))) == (int,)
    assert types(Behaviors.receive(bare)) == ()
    assert types(Behaviors.receive(nothing)) == ()  # type: ignore[arg-type]
    assert types(Behaviors.receive(dict)) == ()  # type: ignore[arg-type]
    assert types(Behaviors.ignore()) == ()
    assert types(Behaviors.same()) == ()


def test_spawn_returns_a_ref_with_the_path_of_the_actor() -> None:
    async def scenario(sim: Simulation) -> None:
        spawned: list[BroadcastRef[Message]] = []
        async with cluster(sim) as nodes:
            nodes.start("n1", on_start=lambda system: spawned.append(spawn_listener(system)))
            await nodes.wait_formed("n1")
            assert spawned[0].path == "/news"
            assert repr(spawned[0]) == "<AllMembersRef /news>"

    run(scenario)


async def test_local_system_refuses_broadcasted_actors() -> None:
    async with ActorSystem("local") as system:
        with pytest.raises(UsageError, match="spawned by a ClusteredActorSystem"):
            system.spawn(Behaviors.broadcasted(Behaviors.receive(lambda ctx, message: None)), "news")
