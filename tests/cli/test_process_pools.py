"""`multiprocessing` in the steps and methods of a node in a real process."""

import subprocess
import sys
from pathlib import Path

import pytest
import trio

from casty_trio import ClusterClient
from tests.cli.process_pools import Adder, Sum
from tests.cli.test_frozen_node import ROOT, wait_until
from tests.helpers.long_cases import long_after

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs each start method")


@pytest.mark.parametrize("loop", long_after(1, ["asyncio", "trio", "uvloop"]))
@pytest.mark.parametrize("start_method", long_after(1, ["fork", "forkserver", "spawn"]))
async def test_steps_and_methods_start_and_end_processes(start_method: str, loop: str, tmp_path: Path) -> None:
    pytest.importorskip(loop)
    store = str(tmp_path / "db")
    ready = tmp_path / "ready"
    command = [sys.executable, "-m", "casty_trio", "node", f"{Sum.__module__}:Sum", f"{Sum.__module__}:Adder"]
    command += ["--system=shop", "--port=0", f"--store={store}", f"--ready-file={ready}", f"--loop={loop}"]
    with subprocess.Popen(command, cwd=ROOT) as node:  # noqa: ASYNC220 - nothing else runs yet
        try:
            await wait_until(ready.exists)
            async with ClusterClient(system_name="shop", store=store) as client:
                assert await client.entity(Adder, "ann", call_timeout=30).add(start_method) == 3
                job = client.workflow(Sum, "1")
                await job.start(start_method)
                with trio.fail_after(60):
                    assert await job.result() == 3
            node.terminate()
            assert node.wait(30) == 0
        finally:
            node.kill()
