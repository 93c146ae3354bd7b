"""Two limits drop messages that their senders cannot notice, so the node warns (L4, S2)."""

import pytest
import trio

from casty_trio import ActorContext, Behaviors, ClusteredActorSystem, Mailbox, ServiceKey
from casty_trio._base.settings import Overflow
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import PORT, make_node

WRITER: ServiceKey[int] = ServiceKey("writer")


def node(sim: Simulation, number: int) -> ClusteredActorSystem:
    return make_node(sim, number, seed_nodes=[("node-1", PORT)], messages=[int])


def warnings_with(text: str, caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING" and text in each.getMessage()]


@pytest.mark.parametrize("overflow", ["drop_new", "drop_oldest", "reject"])
@pytest.mark.parametrize("kind", ["actor", "singleton"])
def test_send_to_a_full_remote_mailbox_warns_once(kind: str, overflow: Overflow, caplog: pytest.LogCaptureFixture) -> None:
    """L4: the warning recommends an entity."""

    async def write(ctx: ActorContext[int], row: int) -> None:
        await trio.sleep(0.01)

    async def scenario(sim: Simulation) -> None:
        writer = Behaviors.receive(write)
        behavior = Behaviors.singleton(writer) if kind == "singleton" else Behaviors.discoverable(writer, key=WRITER)
        async with node(sim, 1) as host:
            host.spawn(behavior, "writer", mailbox=Mailbox(5, overflow=overflow))
            async with node(sim, 2) as sender:
                await sender.wait_for(2)
                if kind == "singleton":
                    ref = sender.spawn(behavior, "writer")
                else:
                    [ref] = [each.ref for each in (await sender.lookup(WRITER)).instances]
                for rows, expected in (5, 0), (50, 1):
                    for row in range(rows):
                        await ref.send(row)
                    await trio.sleep(3)
                    assert len(warnings_with("use an entity", caplog)) == expected

    simulate(scenario, 1)


@pytest.mark.parametrize("crashes", [False, True])
def test_stop_beside_a_crashed_member_counts_dropped_messages(caplog: pytest.LogCaptureFixture, *, crashes: bool) -> None:
    """S2: without the crash, the messages move, and there is no warning."""
    written = list[int]()

    async def write(ctx: ActorContext[int], row: int) -> None:
        await trio.sleep(0.01)
        written.append(row)

    async def scenario(sim: Simulation) -> None:
        writers = Behaviors.sharded(lambda _: Behaviors.receive(write), num_shards=1)

        async def run_third(*_: object) -> None:
            async with node(sim, 3) as third:
                third.spawn(writers, "writer")
                await trio.sleep(30)

        async with node(sim, 1) as first:
            region = first.spawn(writers, "writer")
            await first.wait_for(1)
            async with node(sim, 2) as second, trio.open_nursery() as nursery:
                second.spawn(writers, "writer")
                nursery.start_soon(sim.host("node-3").run, run_third)
                await first.wait_for(3)
                for row in range(100):
                    first.entity_ref("writer", "log").tell(row)
                if crashes:
                    sim.host("node-3").crash()
                await first.stop(region)
                await trio.sleep(30)

    simulate(scenario, 1)
    warnings = warnings_with("has stopped before its shards could move", caplog)
    assert len(warnings) == crashes
    assert all(f"and {100 - len(written)} messages were dropped" in each for each in warnings)
