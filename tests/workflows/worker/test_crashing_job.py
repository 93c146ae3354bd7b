"""A job that ends each real process in which it runs."""

import os
import subprocess
import sys
from pathlib import Path

import anyio
import pytest

from casty_trio import ClusteredActorSystem, job
from casty_trio.errors import WorkflowPausedError

CRASH_CODE = 3


@job
async def crash() -> None:
    os._exit(CRASH_CODE)


async def serve_until_paused(store: str) -> None:
    async with ClusteredActorSystem("app", store=store) as system:
        handle = await system.job(crash, id="bad").start()
        system.serve(crash)
        with pytest.raises(WorkflowPausedError, match="its node has ended"):
            await handle.result()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_job_that_always_crashes_its_process_is_paused_after_four_crashes(tmp_path: Path) -> None:
    """F11"""
    command = [sys.executable, "-m", __name__, str(tmp_path / "store.db")]
    codes = [subprocess.call(command, cwd=Path(__file__).parents[3], timeout=60) for _ in range(5)]
    assert codes == [CRASH_CODE] * 4 + [0]


if __name__ == "__main__":
    anyio.run(serve_until_paused, sys.argv[1])
