"""Options and timeouts take a `timedelta` in place of seconds."""

from datetime import timedelta
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorSystem, Backoff, Behaviors, OneForOneStrategy, Passivation
from casty_trio.errors import AskTimeoutError, SettingsError
from casty_trio.settings import ActorSettings, ShardingSettings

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
