"""The time for the clean-ups of sharded and singleton actors, on a single node (S17, S18)."""

import math
from collections.abc import AsyncIterable

import anyio
import pytest

from casty_trio import Actor, ActorContext, ActorSystem, Behavior, Behaviors, Passivation
from casty_trio.errors import ActorStoppedError
from casty_trio.leases import Lease
from casty_trio.testing import TestSystem
from tests.cluster.sharding.saving_actors import KINDS, Database, Session, spawn

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

each_kind = pytest.mark.parametrize("kind", KINDS)


@each_kind
@pytest.mark.parametrize("passivation", [Passivation(idle=4.0), Passivation(limit=1)], ids=["idle", "limit"])
async def test_passivation_waits_for_a_slow_save(kind: str, passivation: Passivation) -> None:
    """S17."""
    database = Database(18)
    async with TestSystem() as system:
        spawn(system, database, kind, passivation=passivation).tell("visit")
        await anyio.sleep(1)
        system.entity_ref("saver", "bob").tell("visit")
        await anyio.sleep(30)
        assert database.saved == database.ended != []


@each_kind
async def test_last_node_waits_for_the_slow_saves_of_a_singleton_and_an_entity(kind: str) -> None:
    """S17."""
    database = Database(18)
    async with TestSystem() as system:
        spawn(system, database, kind).tell("visit")
        spawn(system, database, kind, "singleton").tell("visit")
        await anyio.sleep(1)
    assert len(database.saved) == 2


async def test_hanging_clean_ups_cause_one_warning_and_one_error(caplog: pytest.LogCaptureFixture) -> None:
    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(Behaviors.of(Session, Database(math.inf))))
        for name in "abc":
            await system.proxy(Session, name).visit()

    warning, error = caplog.messages
    assert "3 still run" in warning
    assert "waits at saving_actors.py:" in warning
    assert "3 actors" in error
    assert "raise ShardingSettings.leave_timeout" in error


async def test_local_actors_keep_the_grace_period_and_share_one_error(caplog: pytest.LogCaptureFixture) -> None:
    database = Database(18)
    async with ActorSystem() as system:
        for _ in range(20):
            await system.start(Session, database)
        started = anyio.current_time()

    assert database.ended == pytest.approx([started + 5] * 20, abs=0.1)
    [error] = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert "20 actors" in error
    assert "raise ActorSettings.grace" in error


@pytest.mark.parametrize("host", ["sharded", "singleton"])
@pytest.mark.parametrize(("cancel_after", "seconds"), [(0, 5), (2, 5), (7, 7)])
async def test_cancelled_block_ends_the_extra_time(host: str, cancel_after: float, seconds: float) -> None:
    """S17."""
    with anyio.CancelScope() as scope:
        async with TestSystem() as system:
            spawn(system, Database(math.inf), "resource", host).tell("visit")
            await anyio.sleep(1)
            started = anyio.current_time()
            scope.deadline = started + cancel_after
    assert anyio.current_time() - started == pytest.approx(seconds, abs=0.3)


async def test_cancelled_end_of_a_task_behavior_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def loop(ctx: ActorContext[str], inbox: AsyncIterable[str]) -> None:
        async for _ in inbox:
            pass
        await Database(18).save()

    def create(entity_id: str) -> Behavior[str]:
        return Behaviors.task(loop)

    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(create), "saver")
        system.entity_ref("saver", "ann").tell("visit")
        await anyio.sleep(1)
    assert "/saver/ann was cancelled after the end of its mailbox" in caplog.text


class SingleUseLease(Lease):
    def __init__(self) -> None:
        self.calls: list[float] = []

    async def acquire(self, holder: str) -> bool:
        self.calls.append(anyio.current_time())
        return len(self.calls) == 1

    async def release(self, holder: str) -> None:
        pass


async def test_all_clean_ups_end_soon_after_the_loss_of_a_lease(caplog: pytest.LogCaptureFixture) -> None:
    """S18."""
    database = Database(4, rollback=2)
    lease = SingleUseLease()
    async with TestSystem() as system:
        spawn(system, database, "resource hook", "singleton", lease=lease)
        await anyio.sleep(20)
    assert database.ended == pytest.approx([lease.calls[1] + 1.5] * 2, abs=0.05)
    assert "because another node may start the actor" in caplog.text
    assert "A write that was already sent may have arrived" in caplog.text


async def test_quick_save_follows_a_handler_that_the_loss_of_a_lease_has_cancelled() -> None:
    database = Database(0.2)
    async with TestSystem() as system:
        spawn(system, database, "resource hook", "singleton", lease=SingleUseLease()).tell("hang")
        await anyio.sleep(20)
    assert len(database.saved) == 2


async def test_hook_of_the_phase_leave_reaches_the_entities_of_the_last_node() -> None:
    database = Database(0)
    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(Behaviors.of(Session, database)))
        await system.proxy(Session, "ann").visit()
        system.on_shutdown("leave", system.proxy(Session, "bob").visit)
    assert len(database.saved) == 2


async def test_clean_up_on_the_last_node_does_not_wait_for_a_singleton_that_has_stopped() -> None:
    class RemoteDatabase(Database):
        async def save(self) -> None:
            with pytest.raises(ActorStoppedError, match="is leaving"):
                await system.proxy(Session).visit()
            await super().save()

    database = RemoteDatabase(0)
    async with TestSystem() as system:
        system.spawn(Behaviors.singleton(Behaviors.of(Session, Database(0))))
        spawn(system, database, "hook").tell("visit")
        await anyio.sleep(1)
    assert database.saved


async def test_endless_local_task_does_not_fail_its_actor_while_the_last_entities_save(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Poller(Actor):
        async def on_start(self) -> None:
            self.ctx.start_soon(self._poll)

        async def _poll(self) -> None:
            while True:
                await system.proxy(Session, "ann").visit()
                await anyio.sleep(0.3)

    async with TestSystem() as system:
        system.spawn(Behaviors.sharded(Behaviors.of(Session, Database(2))))
        await system.start(Poller)
        await anyio.sleep(1)
    assert not caplog.messages
