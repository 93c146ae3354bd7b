"""Draining of a shard: its entities finish their current messages, and all others are returned."""

from collections.abc import Awaitable, Callable
from operator import itemgetter
from typing import Any

import pytest
import trio
from hypothesis import given, strategies as st

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, Passivation, ShardEnvelope
from casty_trio._base.refs.entity import shard_of
from casty_trio._cluster.sharding.entities.local_entities import EntityChildren
from casty_trio._cluster.sharding.entities.local_shards import LocalShards
from casty_trio._cluster.sharding.held_messages import EntityMessage
from casty_trio.testing import Simulation, simulate
from tests.cluster.sharding.recorded_entities import Close, Diary, GetActorNumber, Msg, Record
from tests.helpers.internals import services_of
from tests.sim.shop import assert_no_message_lost, make_node

Region = ActorRef[ShardEnvelope[Msg]]
Body = Callable[[ClusteredActorSystem, Region, EntityChildren, Diary], Awaitable[None]]

SHARDS = 3
SHARD_0, SHARD_1 = ([each for each in map(str, range(30)) if shard_of(each, SHARDS) == shard][:3] for shard in (0, 1))


def run(body: Body, **sharded: Any) -> None:
    """Run a program with a node and its entities."""

    async def scenario(sim: Simulation) -> None:
        diary = Diary()
        async with make_node(sim) as system:
            region = system.spawn(Behaviors.sharded(diary.behavior, num_shards=SHARDS, **sharded), "cart")
            actor: Any = region
            await body(system, region, actor.cell.children, diary)
            await trio.sleep(100)
            assert_no_message_lost(system)
        assert not diary.living

    simulate(scenario, 1)


def send(region: Region, entity_id: str, *values: int, **keywords: Any) -> None:
    for number in values:
        region.tell(ShardEnvelope(entity_id, Record(number, **keywords)))


class Drain:
    """The drain of a shard."""

    def __init__(self, children: EntityChildren, shard: int) -> None:
        self._children = children
        self._shard = shard
        LocalShards(children).drain_shard(shard)

    @property
    def finished(self) -> bool:
        return not self._children.is_draining(self._shard)

    @property
    def remaining(self) -> list[EntityMessage]:
        return self._children.outgoing.messages.get(self._shard, [])


async def wait_finished(drain: Drain) -> None:
    """Wait until all entities of the shard have stopped."""
    while not drain.finished:  # noqa: ASYNC110 - several actors have to bring it about
        await trio.sleep(0.01)


def remaining_numbers(drain: Drain) -> list[tuple[str, int]]:
    return [(entity_id, message.number) for entity_id, message, _ in drain.remaining]


def test_drained_entities_finish_their_current_messages() -> None:
    """S2: later messages are returned. Other shards go on, and this shard can start again."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        for each in (*SHARD_0, *SHARD_1):
            send(region, each, 1, work=2.0)
        await trio.sleep(0.1)
        drain = Drain(children, 0)
        LocalShards(children).drain_shard(0)  # the drain continues
        send(region, SHARD_0[0], 3)
        send(region, SHARD_1[0], 3)
        await trio.sleep(1.5)
        assert not drain.finished
        send(region, SHARD_0[0], 4)
        await trio.sleep(1)
        assert drain.finished
        assert remaining_numbers(drain) == [(SHARD_0[0], 3), (SHARD_0[0], 4)]
        for each in SHARD_0:
            assert diary.lines.count((each, 1, 1)) == 1
            assert (each, 1) not in diary.living
        assert diary.handled(SHARD_1[0]) == [1, 3]
        assert {(each, 1) for each in SHARD_1} <= diary.living
        send(region, SHARD_0[0], 5)
        await trio.sleep(1)
        assert diary.lines[-1] == (SHARD_0[0], 2, 5)

    run(body)


def test_drain_without_entities_finishes_immediately() -> None:
    """S2."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        drain = Drain(children, 0)
        assert drain.finished
        assert drain.remaining == []

    run(body)


def test_stopped_drain_returns_unhandled_messages() -> None:
    """S2: the handler that takes too long is cancelled. The other messages are returned in order, with their reply refs."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        def get_actor(reply_to: ActorRef[int]) -> ShardEnvelope[Msg]:
            return ShardEnvelope(SHARD_0[0], GetActorNumber(reply_to))

        async def ask() -> None:
            assert await system.ask(region, get_actor, timeout=20.0) == 77

        send(region, SHARD_0[0], 1, work=100.0)
        send(region, SHARD_0[0], 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(0.5)
            drain = Drain(children, 0)
            send(region, SHARD_0[0], 3)
            send(region, SHARD_0[1], 4)
            await trio.sleep(3)
            assert not drain.finished
            LocalShards(children).stop_shard(0, 5.0)
            await wait_finished(drain)
            returned = [(each, message.number) for each, message, _ in drain.remaining if isinstance(message, Record)]
            assert sorted(returned, key=itemgetter(0)) == [(SHARD_0[0], 2), (SHARD_0[0], 3), (SHARD_0[1], 4)]
            [slot] = [slot for _, message, slot in drain.remaining if isinstance(message, GetActorNumber)]
            assert slot is not None
            slot.tell(77)
        assert diary.lines == []

    run(body)


def test_drained_entities_receive_one_stop_message() -> None:
    """S2: after the current message. An entity that is already being passivated gets no second one."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        send(region, SHARD_0[0], 1)
        send(region, SHARD_0[1], 1, passivate=True)
        await trio.sleep(0.1)
        drain = Drain(children, 0)
        await wait_finished(drain)
        assert [line for line in diary.lines if line[2] == "close"] == [(SHARD_0[1], 1, "close"), (SHARD_0[0], 1, "close")]

    run(body, stop_message=Close(1.0))


def test_drain_returns_messages_of_an_entity_that_stops_itself() -> None:
    """S2: without a drain, they would be dead letters."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        send(region, SHARD_0[0], 1, work=1.0, stop=True)
        send(region, SHARD_0[0], 2)
        await trio.sleep(0.5)
        drain = Drain(children, 0)
        send(region, SHARD_0[0], 3)
        await wait_finished(drain)
        assert remaining_numbers(drain) == [(SHARD_0[0], 2), (SHARD_0[0], 3)]
        assert system.report().dead_letters == 0

    run(body)


def test_drain_returns_messages_of_a_stopping_entity() -> None:
    """S2."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        send(region, SHARD_0[0], 1, work=1.0)
        send(region, SHARD_0[0], 2)
        await trio.sleep(0.5)
        entity = children.running(SHARD_0[0])
        assert entity is not None
        entity.cell.stop(5.0)
        drain = Drain(children, 0)
        send(region, SHARD_0[0], 3)
        await wait_finished(drain)
        assert remaining_numbers(drain) == [(SHARD_0[0], 2), (SHARD_0[0], 3)]
        assert diary.handled(SHARD_0[0]) == [1]

    run(body)


def test_drain_finishes_when_the_type_stops() -> None:
    """S2, L3: the remaining messages become dead letters."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        send(region, SHARD_0[0], 1, work=1.0)
        send(region, SHARD_0[0], 2)
        await trio.sleep(0.5)
        drain = Drain(children, 0)
        await system.stop(region)
        assert drain.finished
        assert diary.handled(SHARD_0[0]) == [1]
        assert system.report().dead_letters == 1

    run(body)


def test_drain_finishes_when_the_node_is_downed() -> None:
    """C6: a downed node hands nothing off, so its messages become dead letters."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        send(region, SHARD_0[0], 1, work=1.0)
        send(region, SHARD_0[0], 2)
        send(region, SHARD_0[1], 1, work=1.0, passivate=True)
        await trio.sleep(0.5)
        drain = Drain(children, 0)
        send(region, SHARD_0[1], 2)
        send(region, SHARD_0[2], 3)
        services_of(system).sharding.node_downed()
        await wait_finished(drain)
        assert drain.remaining == []
        assert system.report().dead_letters == 3

    run(body)


def test_cancelled_move_does_not_keep_the_least_recently_used_entity() -> None:
    """S2, S7: it is passivated, and no other entity in its place."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        send(region, SHARD_0[0], 1, work=5.0)
        for each in SHARD_1[:2]:
            await trio.sleep(0.1)
            send(region, each, 1)
        LocalShards(children).drain_shard(0)
        LocalShards(children).resume_shard(0)
        await trio.sleep(10)
        assert diary.living == {(each, 1) for each in SHARD_1[:2]}

    run(body, passivation=Passivation(limit=2, idle=1000.0))


@pytest.mark.long
@given(
    st.lists(
        st.tuples(st.sampled_from([*SHARD_0, *SHARD_1]), st.sampled_from([0.0, 0.0, 0.5]), st.booleans(), st.booleans())
    ),
    st.integers(0, 20),
    st.sampled_from([0.0, 0.3, 2.0, 1000.0]),
    st.sampled_from([None, Passivation(limit=2, idle=1.0)]),
)
def test_each_message_is_handled_or_returned_once(
    steps: list[tuple[str, float, bool, bool]], at: int, time: float, wanted: Passivation | None
) -> None:
    """S2: in order. Only the message whose handler was cancelled is lost."""

    async def body(system: ClusteredActorSystem, region: Region, children: EntityChildren, diary: Diary) -> None:
        drain: Drain | None = None

        async def cut_short() -> None:
            await trio.sleep(time)
            if children.is_draining(0):
                LocalShards(children).stop_shard(0, 5.0)

        async with trio.open_nursery() as nursery:
            for number, (entity_id, work, pause, passivate) in enumerate(steps):
                if number == at:
                    drain = Drain(children, 0)
                    nursery.start_soon(cut_short)
                send(region, entity_id, number, work=work, passivate=passivate)
                if pause:
                    await trio.sleep(0.25)
        await trio.sleep(500)
        unhandled = remaining_numbers(drain) if drain is not None else []
        for entity_id in (*SHARD_0, *SHARD_1):
            expected = [number for number, step in enumerate(steps) if step[0] == entity_id]
            handled = [number for number in diary.handled(entity_id) if isinstance(number, int)]
            returned = [number for each, number in unhandled if each == entity_id]
            assert sorted({*handled, *returned}) == sorted([*handled, *returned]), "each message once"
            cancelled = [number for number in expected if number not in (*handled, *returned)]
            assert len(cancelled) <= (time < 1000 and drain is not None)
            assert returned == sorted(returned)
            assert handled == sorted(handled)

    run(body, passivation=wanted)
