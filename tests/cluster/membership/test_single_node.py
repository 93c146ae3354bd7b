"""A cluster with one node: waiting for members, and the state that clients receive."""

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind
from casty_trio.errors import WaitTimeoutError
from casty_trio.testing import Simulation, simulate
from tests.cluster.remote.bad_peers import linked
from tests.helpers.internals import runtime_of
from tests.sim.shop import NAME, PORT, cart, make_node


def test_wait_for_one_member_returns_immediately() -> None:
    """C7: the wait is a checkpoint all the same."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            before = trio.current_time()
            await node.wait_for(1)
            assert trio.current_time() == before
            with trio.CancelScope() as scope:
                scope.cancel()
                await node.wait_for(1)
            assert scope.cancelled_caught

    simulate(scenario, 1)


@pytest.mark.parametrize("timeout", [0.0, 2.5, 60.0])
def test_wait_for_two_members_times_out(timeout: float) -> None:
    """C7: exactly after the given time. The error contains the number of members."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            before = trio.current_time()
            with pytest.raises(WaitTimeoutError, match=rf"1 of 2 members is up after {timeout:g} s") as caught:
                await node.wait_for(2, timeout=timeout)
            assert trio.current_time() == before + timeout
            assert isinstance(caught.value, TimeoutError)

    simulate(scenario, 1)


def test_subscribed_client_receives_state_with_each_new_shard_type() -> None:
    """K1: once when it subscribes, and again after each spawn of a sharded type."""
    states = list[messages.StateFrame]()

    def record_state(kind: int, body: memoryview) -> None:
        if kind == FrameKind.STATE:  # another frame lists the services
            states.append(messages.unpack(messages.StateFrame, body))

    async def scenario(sim: Simulation) -> ClusteredActorSystem:
        async with make_node(sim) as node:
            node.spawn(Behaviors.sharded(cart, num_shards=3), "b")
            async with linked(sim, on_frame=record_state) as link:
                await trio.sleep(1)
                assert states == []
                link.write_control(FrameKind.SUBSCRIBE, b"")
                await trio.sleep(1)
                node.spawn(Behaviors.sharded(cart, num_shards=2), "a")
                node.spawn(Behaviors.receive(lambda ctx, message: None), "plain")
                await trio.sleep(1)
        return node

    node = simulate(scenario, 1).value
    assert [[each.name for each in state.shard_types] for state in states] == [["b"], ["a", "b"]]
    assert states[1].members == (messages.MemberState("node-1", "node-1", PORT, runtime_of(node).uid),)
    assert states[1].shard_types[0] == messages.ShardTypeState("a", 2, (0, 0))
    assert node.name == NAME
