"""Which end of a broken link goes down, and what operators see."""

from random import Random

import httpx
import pytest
import trio

from casty_trio import web
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership.broken_links import LinkWatcher
from casty_trio._cluster.membership.gossip import Gossip
from casty_trio._cluster.membership.membership_view import MembershipView
from casty_trio.errors import NodeDownedError
from casty_trio.settings import ClusterSettings
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import Cluster, cluster


def view_with(*links: tuple[int, int], with_role: int = 0) -> MembershipView:
    """Four members, of which 1 is the oldest, with these broken links."""
    members = [Member(n, "host", n, f"n{n}", ("gpu",) * (n == with_role), MemberStatus.UP, n) for n in (1, 2, 3, 4)]
    view = MembershipView(1, tuple(members))
    for link in links:
        for one, other in (link, link[::-1]):
            view = view.with_disconnected(one, [*view.observation(one).disconnected, other])
    return view


CASES: dict[str, tuple[MembershipView, list[int]]] = {
    "the younger end": (view_with((1, 2)), [2]),
    "the end with more broken links": (view_with((1, 2), (1, 3)), [1]),
    "one end of each link": (view_with((1, 2), (3, 4)), [2, 4]),
    "not the last member with a role": (view_with((1, 2), with_role=2), [1]),
    "none if only one end reports": (view_with().with_disconnected(2, [1]), []),
    "none if the other end is down": (view_with((1, 2)).with_status(1, MemberStatus.DOWN), []),
    "none while a member is unreachable": (view_with((1, 2)).with_observation(3, [(4, 0)]), []),
}


@pytest.mark.parametrize("case", CASES)
def test_members_agree_on_the_end_that_goes_down(case: str) -> None:
    view, expected = CASES[case]
    for member in view.members:
        watcher = LinkWatcher(member.uid, 0.0, max_step=60.0)
        watcher.observe(60.0, view, lambda uid: False)
        assert bool(watcher.why_down(view)) == (member.uid in expected)


def test_pause_of_a_node_breaks_no_link() -> None:
    assert LinkWatcher(1, 0.0, max_step=1.0).observe(60.0, view_with(), lambda uid: False) == []


def test_unreachable_member_is_not_reported() -> None:
    view = view_with().with_observation(1, [(4, 0)])
    assert LinkWatcher(1, 0.0, max_step=60.0).observe(60.0, view, lambda uid: uid == 2) == [3]


def test_node_in_no_cluster_reports_nothing() -> None:
    gossip = Gossip(Member(1, "host", 1, "n1"), None, (), ClusterSettings(), Random(1), 0.0)
    assert gossip.report_disconnected(0.0, [2]) == []


async def break_link(nodes: Cluster) -> None:
    """Form a cluster in which n3 is the youngest, and cut its link to n2."""
    await nodes.form("n1", "n2")
    nodes.start("n3")
    await nodes.wait_formed("n1", "n2", "n3")
    nodes.split(["n2"], ["n3"])


async def overview(nodes: Cluster) -> str:
    app = web.admin_app(nodes.systems["n1"], protected=True)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        return (await http.get("http://dashboard/")).raise_for_status().text


def test_link_that_heals_soon_removes_nobody() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await break_link(nodes)
            await trio.sleep(20)
            nodes.heal(["n2"], ["n3"])
            await trio.sleep(30)
            assert nodes.agreed("n1", "n2", "n3")

    simulate(scenario, 1)


def test_without_downing_a_broken_link_is_only_named(caplog: pytest.LogCaptureFixture) -> None:
    """C13: once in the log of each member, and on the dashboard until it is repaired."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, downing=None) as nodes:
            await break_link(nodes)
            await trio.sleep(60)
            assert nodes.agreed("n1", "n2", "n3")
            assert "n2 and n3" in await overview(nodes)
            nodes.heal(["n2"], ["n3"])
            await trio.sleep(15)
            assert "n2 and n3" not in await overview(nodes)

    simulate(scenario, 1)
    assert caplog.text.count("the link between n2 at n2:2000 and n3 at n3:2000 is broken") == 3


def test_node_with_the_same_fault_at_another_address_is_not_admitted() -> None:
    """C13: a healthy node is admitted, although n2 is none of its seeds."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await break_link(nodes)
            with trio.fail_after(60):
                error = await nodes.wait_ended("n3")
            assert isinstance(error, NodeDownedError)
            assert "its link to n2 at n2:2000 is broken" in str(error)
            nodes.split(["n2"], ["n4"])
            nodes.start("n4", "n5")
            await trio.sleep(15)
            assert nodes.agreed("n1", "n2", "n5")
            page = await overview(nodes)
            assert [name for name in ("n3", "n4", "n5") if f"continues without {name}" in page] == ["n3", "n4"]

    simulate(scenario, 1)
