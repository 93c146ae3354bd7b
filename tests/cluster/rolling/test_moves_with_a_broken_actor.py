"""A real process joins and leaves a cluster on PostgreSQL, while one of 300 sharded actors keeps failing to start."""

from itertools import cycle

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._base.refs.entity import shard_of
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import processes
from tests.cluster.rolling.sensors import BROKEN, BROKEN_SHARD, HEALTHY, SHARDS, Sensor
from tests.cluster.rolling.test_rolling_restart import TIMEOUT
from tests.stores.postgres import new_database

MAX_CALL = 2.0


async def call_until_moved(client: ClusterClient, target: str) -> float:
    """Call the healthy sensors until each has replied, and those in the broken sensor's shard have replied from ``target``.

    Returns the seconds of the longest call. Raises if a call fails, or takes longer than `MAX_CALL`.
    """
    waiting = set(HEALTHY)
    durations: list[float] = []

    async def keep_calling(shard: int) -> None:
        names = cycle(name for name in HEALTHY if shard_of(name, SHARDS) == shard)
        while waiting:
            name = next(names)
            started = trio.current_time()
            host = await client.proxy(Sensor, name, call_timeout=TIMEOUT).where()
            seconds = trio.current_time() - started
            assert seconds <= MAX_CALL, f"sensor {name} in shard {shard} has replied after {seconds:.2f} s"
            durations.append(seconds)

            if shard != BROKEN_SHARD or host == target:
                waiting.discard(name)
            await trio.sleep(0.02)

    with trio.fail_after(TIMEOUT):
        async with trio.open_nursery() as callers:
            for shard in range(SHARDS):
                callers.start_soon(keep_calling, shard)
    return max(durations)


@pytest.mark.long
async def test_actor_that_cannot_start_delays_no_other_call_when_its_shard_moves() -> None:
    """S2. The shard of the broken sensor moves to n2 when that node joins, and back to n1 when it leaves."""
    store = new_database()

    async with processes(2, module="tests.cluster.rolling.sensors") as nodes:
        n1, n2 = nodes.nodes.values()
        for name in ("n1", "n2"):
            await nodes.start(name, ["n1"], go=name == "n1", store=store)
        await nodes.agreed("n1", within=TIMEOUT)
        await nodes.wait(lambda: n2.imported, TIMEOUT, "n2 to import its modules")

        async with ClusterClient([(child.HOST, n1.port)], child.NAME) as client:
            # This message stays in the mailbox and moves with the shard, so it starts the broken sensor on each node.
            client.tell(client.proxy(Sensor, BROKEN).where)
            await nodes.wait(lambda: n1.handled, TIMEOUT, "the broken sensor to fail on n1")
            await call_until_moved(client, "n1")

            await nodes.say("n2", "go")
            print(f"longest call in the join: {await call_until_moved(client, 'n2'):.3f} s")
            await nodes.wait(lambda: n2.handled, TIMEOUT, "the broken sensor to fail on n2")

            n1.handled.clear()
            await nodes.say("n2", "leave")
            print(f"longest call in the leave: {await call_until_moved(client, 'n1'):.3f} s")
            await nodes.wait(lambda: n1.handled, TIMEOUT, "the broken sensor to fail on n1 again")
            await nodes.wait(lambda: n2.how == "left", TIMEOUT, "n2 to leave")
