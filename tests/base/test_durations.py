"""Options and timeouts take a `timedelta` in place of seconds."""

from datetime import timedelta
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorSystem, Backoff, Behaviors, ClusterClient, OneForOneStrategy, Passivation, SyncClient
from casty_trio.cluster import KeepLease
from casty_trio.errors import AskTimeoutError, SettingsError
from casty_trio.leases import KubernetesLease, PostgresLease
from casty_trio.settings import ActorSettings, ClusterSettings, LinkSettings, ShardingSettings
from casty_trio.testing import TestProbe, TestSystem

MINUTE: Any = timedelta(minutes=1)


class Slow(Actor):
    async def wait(self) -> None:
        await anyio.sleep(3600)


def test_options_hold_the_seconds_of_a_timedelta() -> None:
    assert Passivation(idle=MINUTE) == Passivation(idle=60)
    assert Backoff(MINUTE, 2 * MINUTE) == Backoff(60, 120)
    assert OneForOneStrategy(within=MINUTE).within == 60
    assert ActorSettings(grace=MINUTE, blocked_after=MINUTE) == ActorSettings(grace=60, blocked_after=60)
    assert ShardingSettings(retry=MINUTE, leave_timeout=MINUTE) == ShardingSettings(retry=60, leave_timeout=60)
    assert ClusterSettings(stable_after=MINUTE, removal_margin=MINUTE) == ClusterSettings(stable_after=60, removal_margin=60)
    assert LinkSettings(dead_after=MINUTE).dead_after == 60
    assert Behaviors.sharded(Slow, handler_timeout=MINUTE).handler_timeout == 60


def test_negative_timedelta_is_refused() -> None:
    with pytest.raises(SettingsError, match=r"Passivation\.idle must be seconds"):
        Passivation(idle=-MINUTE)


@pytest.mark.trio
async def test_calls_and_asks_time_out_after_a_timedelta(autojump_clock: object) -> None:
    async with ActorSystem() as system:
        slow = await system.start(Slow, call_timeout=MINUTE)
        with pytest.raises(AskTimeoutError, match="60 s"):
            await slow.wait()
        with pytest.raises(AskTimeoutError, match="60 s"):
            await system.ask(system.spawn(Behaviors.ignore()), lambda reply_to: reply_to, timeout=MINUTE)
        await system.stop(slow, grace=MINUTE)


def test_leases_and_clients_take_a_timedelta() -> None:
    lease = PostgresLease("a", "dbname=shop", ttl=5 * MINUTE)
    assert lease.ttl == KubernetesLease("a", ttl=5 * MINUTE, timeout=MINUTE).ttl == 300
    assert KeepLease(lease, minority_delay=MINUTE).minority_delay == 60
    for client in (ClusterClient, SyncClient):
        assert "shop" in repr(client([("127.0.0.1", 25520)], "shop", connect_timeout=MINUTE))


@pytest.mark.trio
async def test_probes_and_shared_data_take_a_timedelta(autojump_clock: object) -> None:
    async with TestSystem() as system:
        system.on_shutdown("before-leave", list, timeout=MINUTE)
        await system.data.counter("a").add(write="all", timeout=MINUTE)
        assert await system.data.counter("a").read(timeout=MINUTE) == 1
        probe = TestProbe(system)
        await probe.expect_none(within=MINUTE / 60)
        with pytest.raises(AssertionError, match="within 2 s"):
            await probe.expect(int, within=MINUTE / 30)
