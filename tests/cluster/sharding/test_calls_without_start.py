"""The calls of a proxy with ``start=False`` reach only a sharded actor that runs (S19)."""

from collections.abc import AsyncIterator
from typing import Any

import anyio
import pytest

from casty_trio import (
    Actor,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    SyncClient,
    idempotent,
    kept,
    reentrant,
)
from casty_trio._wire.serialization.types.method_calls import methods_of
from casty_trio.errors import ActorFailedError, OutcomeUnknownError, UnknownActorError, UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, TestSystem
from tests.cluster.membership.test_on_both_loops import running_cluster
from tests.node.test_planned_stop_on_both_loops import warnings_in

pytestmark = pytest.mark.anyio

in_virtual_time = pytest.mark.usefixtures("autojump_clock")


class Match(Actor):
    def __init__(self, starts: list[str]) -> None:
        starts.append(self.ctx.id)

    async def open(self) -> None:
        pass

    @idempotent
    async def steer(self, heading: int) -> int:
        return heading

    async def steer_other(self, other: str) -> bool:
        try:
            await self.ctx.proxy(Match, other, start=False).steer(1)
        except UnknownActorError:
            return False
        return True

    async def end(self, *, passivates: bool) -> None:
        await anyio.sleep(1)  # calls queue up meanwhile
        if passivates:
            self.ctx.passivate()
        else:
            self.ctx.stop(self)

    @reentrant
    async def frames(self) -> AsyncIterator[int]:
        yield 1


def host_matches(system: ClusteredActorSystem, starts: list[str], **options: Any) -> None:
    system.spawn(Behaviors.sharded(Behaviors.of(Match, starts), num_shards=1, **options))


async def read_frames(caller: ClusteredActorSystem | ClusterClient, match: Match) -> list[int]:
    async with caller.stream(match.frames) as frames:
        return [frame async for frame in frames]


@pytest.mark.parametrize("place", ["its node", "another node", "client"])
async def test_calls_tells_and_streams_start_no_actor(place: str, caplog: pytest.LogCaptureFixture) -> None:
    """S19."""
    starts: list[str] = []
    async with running_cluster() as [a, b], ClusterClient([b.address], b.name) as client:
        host_matches(a, starts)
        host_matches(b, starts, proxy=True)
        callers: dict[str, ClusteredActorSystem | ClusterClient] = {"its node": a, "another node": b, "client": client}
        caller = callers[place]
        match = caller.proxy(Match, "m", start=False)

        caller.tell(match.steer, 1)
        with pytest.raises(UnknownActorError, match="/Match/m does not run"):
            await match.steer(heading=1)
        with pytest.raises(UnknownActorError):
            await read_frames(caller, match)
        assert starts == warnings_in(caplog) == []

        await caller.proxy(Match, "m").open()
        assert (await match.steer(2), await read_frames(caller, match)) == (2, [1])


@in_virtual_time
async def test_actor_calls_another_one_without_starting_it(entity_system: TestSystem) -> None:
    host_matches(entity_system, [])
    assert not await entity_system.proxy(Match, "a").steer_other("b")
    assert await entity_system.proxy(Match, "b").steer_other("a")


async def test_sync_client_starts_no_actor() -> None:
    def steer(system: ClusteredActorSystem) -> int:
        with SyncClient([system.address], system.name) as client:
            with pytest.raises(UnknownActorError):
                client.proxy(Match, "m", start=False).call(Match.steer, 1)
            client.proxy(Match, "m").call(Match.open)
            return client.proxy(Match, client.entity_ref("Match", "m"), start=False).call(Match.steer, 2)

    async with ClusteredActorSystem("game") as system:
        host_matches(system, [])
        assert await anyio.to_thread.run_sync(steer, system) == 2


@in_virtual_time
@pytest.mark.parametrize("remember_entities", [False, True])
async def test_queued_call_does_not_start_a_passivated_actor_again(
    entity_system: TestSystem, remember_entities: bool
) -> None:
    """S19."""
    starts: list[str] = []
    host_matches(entity_system, starts, remember_entities=remember_entities)
    entity_system.tell(entity_system.proxy(Match, "m").end, passivates=True)
    with pytest.raises(UnknownActorError):
        await entity_system.proxy(Match, "m", start=False).steer(1)
    assert starts == ["m"]


@in_virtual_time
async def test_idempotent_call_ends_with_its_actor(entity_system: TestSystem) -> None:
    host_matches(entity_system, [])
    entity_system.tell(entity_system.proxy(Match, "m").end, passivates=False)
    with anyio.fail_after(3), pytest.raises(OutcomeUnknownError, match="does not run"):
        await entity_system.proxy(Match, "m", start=False).steer(1)


@in_virtual_time
async def test_remembered_actor_counts_as_running_while_its_node_reads_the_ids() -> None:
    """S19."""
    store = MemoryStore()
    async with TestSystem(store=store) as system:
        host_matches(system, [], remember_entities=True)
        await system.proxy(Match, "old").open()

    starts: list[str] = []
    async with TestSystem(store=store) as system:
        host_matches(system, starts, remember_entities=True)
        system.tell(system.proxy(Match, "unknown", start=False).steer, 1)
        assert await system.proxy(Match, "old", start=False).steer(1) == 1
        with pytest.raises(UnknownActorError):
            await system.proxy(Match, "unknown", start=False).steer(1)
        assert starts == ["old"]


@in_virtual_time
async def test_watch_ends_if_the_call_before_it_starts_no_remembered_actor(entity_system: TestSystem) -> None:
    class Fan(Actor):
        async def follow(self) -> None:
            match = self.ctx.proxy(Match, "unknown", start=False)
            self.ctx.tell(match.steer, 1)
            self.ctx.watch(match)

        async def on_terminated(self, signal: object) -> None:
            has_ended.set()

    has_ended = anyio.Event()
    fan = await entity_system.start(Fan)
    host_matches(entity_system, [], remember_entities=True)
    await fan.follow()
    with anyio.fail_after(60):
        await has_ended.wait()


@in_virtual_time
async def test_option_is_refused_where_it_cannot_work(entity_system: TestSystem, actor_failures: ActorFailures) -> None:
    class Score(Actor):
        points = kept(int)

    class Referee(Entity[int]):
        async def whistle(self) -> None:
            self.ctx.system.tell(self.ctx.system.proxy(Match, "m", start=False).steer, 1)

    host_matches(entity_system, [])
    with pytest.raises(UsageError, match="only for a sharded actor with its id"):
        entity_system.proxy(Match, entity_system.dead_letters, start=False)

    entity_system.spawn(Behaviors.sharded(Score))
    with pytest.raises(UsageError, match="check its kept value"):
        entity_system.proxy(Score, "ann", start=False)

    actor_failures.allow(UsageError)
    entity_system.serve(Referee)
    with pytest.raises(ActorFailedError, match="a tell of an entity is stored"):
        await entity_system.entity(Referee, "ann").whistle()


def test_count_of_the_arguments_makes_a_node_of_0_3_0_refuse_the_call() -> None:
    """S19. That release refuses a call whose ``count`` is not the number of its arguments."""
    for method, arguments in ("open", ()), ("steer", (1,)):
        call_class = methods_of(Match).call_class(method)
        call = call_class(call_class.arguments_class(*arguments), len(arguments), len(arguments), None)
        assert call.without_start().count < 0
