"""Repeated isolation of a client by a proxy that holds all data back, with real sockets."""

import logging

import pytest

from casty_trio import Settings
from casty_trio.settings import ClientSettings, LinkSettings
from tests.client.isolation import run_isolations

CYCLES = 100
LEAK = 500
"""Tolerated growth per cycle, in bytes. Trio and the client remove finished scopes and asks in batches, so memory varies
a little. A leaked connection, task or ask would take kilobytes."""

QUICK = LinkSettings(handshake_timeout=0.5, close_timeout=0.1, keep_alive=0.05, dead_after=0.15)
SETTINGS = Settings(link=QUICK, client=ClientSettings(establishing=0.5))


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_a_hundred_isolations_leave_no_task_socket_or_memory_behind(caplog: pytest.LogCaptureFixture) -> None:
    """K3: the same client works after each isolation. The numbers of tasks, files, connections and asks stay the same,
    and memory does not grow. `python -m tests.client.isolation` isolates it for a minute each time."""
    caplog.set_level(logging.CRITICAL, "casty_trio")  # pytest keeps log records in memory
    usage = await run_isolations(CYCLES, SETTINGS)
    assert len(usage.counts) == 1
    assert usage.growth < LEAK * CYCLES / 2, usage.memory
