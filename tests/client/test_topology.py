"""Members and topology as a client sees them."""

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._base.errors import ProtocolError
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._client.parts import topology_of
from casty_trio._wire.transport import messages
from casty_trio.events import TopologySnapshot
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster


def test_client_follows_changes_of_the_members() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            nodes.start("n1", "n2", roles=["web"])
            await nodes.wait_formed("n1", "n2")
            client = ClusterClient([("n1", PORT)], NAME, env=sim.env("client"))
            assert list(client.members) == []
            async with client:
                assert [(member.node_id, member.status, member.roles) for member in client.members] == [
                    ("n1", MemberStatus.UP, ("web",)),
                    ("n2", MemberStatus.UP, ("web",)),
                ]
                assert client.topology.leader == client.members[0]
                nodes.start("n3")
                await nodes.wait_formed("n1", "n2", "n3")
                sim.host("n3").crash()
                while not client.topology.unreachable:  # noqa: ASYNC110 - virtual time
                    await trio.sleep(0.5)
                assert [member.node_id for member in client.topology.unreachable] == ["n3"]
                await nodes.wait_formed("n1", "n2")
                await trio.sleep(0.5)
                assert [member.node_id for member in client.members] == ["n1", "n2"]

    simulate(scenario, 1)


def test_state_frame_is_converted_to_a_topology_snapshot() -> None:
    rows = (
        messages.MemberState("n1", "h", 1, 7, "weakly up", ("a",)),
        messages.MemberState("n2", "h", 2, 8, "down", (), True),
    )
    one, two = Member(7, "h", 1, "n1", ("a",), MemberStatus.WEAKLY_UP), Member(8, "h", 2, "n2", (), MemberStatus.DOWN)
    state = messages.StateFrame(1, rows, 1, (messages.ShardTypeState("cart", 2, (0, -1)),))
    assert topology_of(state) == TopologySnapshot((one, two), two, (two,), (("cart", (one, None)),))
    assert topology_of(messages.StateFrame(1, rows, -1, ())).leader is None
    with pytest.raises(ProtocolError, match="'asleep' is not a status"):
        topology_of(messages.StateFrame(1, (messages.MemberState("n1", "h", 1, 7, "asleep"),), -1, ()))


def test_text_of_a_topology_has_only_names() -> None:
    """The members of all shards would fill pages."""
    one, two = Member(7, "h", 1, "n1"), Member(8, "h", 2, "n2")
    topology = TopologySnapshot((one, two), one, (two,), (("cart", (one,) * 100), ("account", (two,) * 100)))
    assert repr(topology) == (
        "<TopologySnapshot: members n1, n2; leader n1; unreachable n2; types cart, account; 0 registered actors>"
    )
    assert repr(TopologySnapshot()) == (
        "<TopologySnapshot: members none; leader none; unreachable none; types none; 0 registered actors>"
    )
