"""Concurrent calls of one entity from its own node, which together exceed the 32 MiB of its default mailbox."""

from collections import Counter

import anyio
import pytest

from casty_trio import Entity
from casty_trio.errors import MailboxFullError
from casty_trio.testing import TestSystem

pytestmark = pytest.mark.anyio


class Upload(Entity[int]):
    async def add(self, chunk: bytes) -> None:
        self.state += len(chunk)


async def call_concurrently(calls: int) -> Counter[str]:
    outcomes = Counter[str]()

    async def call() -> None:
        try:
            await upload.add(bytes(2**20))
            outcomes["stored"] += 1
        except MailboxFullError:
            outcomes["refused"] += 1

    async with TestSystem() as system:
        system.serve(Upload)
        upload = system.entity(Upload, "video")
        await upload.add(b"")
        async with anyio.create_task_group() as callers:
            for _ in range(calls):
                callers.start_soon(call)
    return outcomes


async def test_idle_entity_takes_a_burst_of_large_calls() -> None:
    """S9."""
    assert await call_concurrently(50) == {"stored": 50}


async def test_burst_stays_below_the_hard_limit() -> None:
    """S9."""
    outcomes = await call_concurrently(200)
    assert 120 <= outcomes["stored"] <= 130
    assert outcomes["refused"] == 200 - outcomes["stored"]
