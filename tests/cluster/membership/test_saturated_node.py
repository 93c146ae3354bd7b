"""Two real nodes share one SQLite file, and the actors of one node keep its event loop busy all the time."""

import time
from pathlib import Path

import anyio
import pytest

from casty_trio import ClusterClient, ClusteredActorSystem
from tests.tools.bench.programs.calls_casty_trio import Counter
from tests.tools.bench.programs.mixed_load import MODULE, async_job, plain_job
from tests.tools.bench.programs.serving import server

SECONDS = 300


@pytest.mark.long
@pytest.mark.timeout(2 * SECONDS)
async def test_saturated_node_stays_a_member_and_runs_its_jobs_and_entities(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    """C5. It needs an idle machine, because other programs interrupt the busy loop, and so give its threads the GIL."""
    store = str(tmp_path / "state.db")
    async with ClusteredActorSystem("bench", store=store, insecure=True) as calm:
        saturated = server("-m", MODULE, "serve", store, "actors")
        await anyio.to_thread.run_sync(saturated.__enter__)  # it waits for the calm node, whose loop has to run
        try:
            async with ClusterClient([calm.address], "bench") as client:
                await calm.wait_for(2)
                members = {member.uid for member in calm.members}

                # Only the saturated node serves this entity and these jobs.
                ends = time.monotonic() + SECONDS
                calls = 0
                while time.monotonic() < ends:
                    calls += 1
                    with anyio.fail_after(30):
                        assert await client.entity(Counter, "visits").add(1) == calls
                        assert await (await client.job(async_job).start(100)).result() == 100
                        if calls % 20 == 0:
                            assert await (await client.job(plain_job).start(100)).result() == 100
                    assert {member.uid for member in calm.members} == members

                    # In a pause, the heartbeats get no help from the turns that the calls give to the threads.
                    if calls % 100 == 0:
                        await anyio.sleep(30)

                assert (capfd.readouterr().err, caplog.messages) == ("", [])
        finally:
            saturated.__exit__(None, None, None)
