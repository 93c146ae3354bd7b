"""The real environment."""

import runpy
import sys
import threading
import time

import pytest
import trio
import trio.testing

from casty_trio._base import env
from casty_trio._base.env import RealEnv


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not have both clocks")
@pytest.mark.parametrize(("platform", "clock"), [("linux", "CLOCK_BOOTTIME"), ("darwin", "CLOCK_MONOTONIC_RAW")])
def test_time_also_passes_while_the_machine_is_suspended(platform: str, clock: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", platform)
    monkeypatch.setattr(time, "clock_gettime", {getattr(time, clock): 7.0}.get)
    assert runpy.run_path(env.__file__)["RealEnv"]().now() == 7.0


def test_blocking_calls_need_none_of_the_threads_that_the_program_uses() -> None:
    async def main() -> None:
        limiter, done = trio.to_thread.current_default_thread_limiter(), threading.Event()
        limiter.total_tokens = 1
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, done.wait, None)
            await trio.testing.wait_all_tasks_blocked()
            try:
                with trio.fail_after(1):
                    assert await RealEnv().run_sync(lambda: 1) == 1
            finally:
                done.set()

    trio.run(main)
