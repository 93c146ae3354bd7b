"""Contact points of a client: selection of nodes, and the order in which it dials them."""

from collections import Counter
from types import SimpleNamespace
from typing import Any

import trio
import trio.testing

from casty_trio import Settings
from casty_trio._base.interfaces.events import TopologySnapshot
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._client.contact_points import NEXT_DIAL, Contact, ContactFinder, accepting_members


def member(number: int, status: MemberStatus = MemberStatus.UP) -> Member:
    return Member(number, f"node-{number}", 25_520, f"n{number}", (), status)


def accepting(*members: Member, unreachable: tuple[Member, ...] = ()) -> list[Member]:
    return accepting_members(TopologySnapshot(members, members[0] if members else None, unreachable), "")


def contact_points(given: tuple[Contact, ...], uid: int) -> ContactFinder:
    settings = Settings()
    events = SimpleNamespace(publish=lambda event_type, *fields: None)
    env = SimpleNamespace(now=lambda: 0.0)
    runtime: Any = SimpleNamespace(settings=settings, events=events, env=env, identity=SimpleNamespace(uid=uid))
    return ContactFinder(runtime, given)


def test_given_contact_points_stay_last_in_the_list() -> None:
    """K3: members of the cluster come first, and no address appears twice."""
    contacts = contact_points((("seed", 1), ("node-1", 25_520)), 7)
    assert list(contacts.points) == [("seed", 1), ("node-1", 25_520)]
    contacts.learn(accepting(member(1), member(2)))
    assert set(contacts.points[:2]) == {("node-1", 25_520), ("node-2", 25_520)}
    assert list(contacts.points[2:]) == [("seed", 1)]
    contacts.learn(accepting())
    assert len(contacts.points) == 3


def test_discovered_contact_points_replace_earlier_ones() -> None:
    contacts = contact_points((), 7)
    contacts.set_seeds((("found", 1), ("found", 2)))
    contacts.set_seeds((("found", 2), ("found", 3)))
    assert contacts.points == (("found", 2), ("found", 3))


def test_leaving_and_unreachable_members_are_no_contact_points() -> None:
    """K3: a client that a leaving node sent away must not come back."""
    contacts = contact_points((("seed", 1),), 7)
    leaving, unreachable = member(2, MemberStatus.LEAVING), member(3)
    contacts.learn(accepting(member(1), leaving, unreachable, member(4, MemberStatus.WEAKLY_UP), unreachable=(unreachable,)))
    assert set(contacts.points) == {("seed", 1), ("node-1", 25_520), ("node-4", 25_520)}


def test_each_client_keeps_its_own_selection_of_contact_points() -> None:
    """The clients together use all nodes, and a new member changes few selections."""
    members = [member(number) for number in range(1, 11)]
    first_choices = dict[tuple[str, int], int]()
    changes = 0
    for uid in range(300):
        contacts = contact_points((), uid)
        contacts.learn(accepting(*members))
        selection = contacts.points
        assert len(selection) == 3
        contacts.learn(accepting(*reversed(members)))
        assert contacts.points == selection
        first_choices[selection[0]] = first_choices.get(selection[0], 0) + 1
        contacts.learn(accepting(*members, member(11)))
        changes += len(set(selection) - set(contacts.points))
    assert len(first_choices) == 10
    assert max(first_choices.values()) < 60
    assert changes < 300 * 3 / 4


def test_clients_with_equal_contact_points_dial_different_nodes_first() -> None:
    """The same applies to the addresses of a discovery."""
    shared = tuple((f"node-{number}", 25_520) for number in range(5))
    for use_discovery in (False, True):
        first_choices = Counter[tuple[str, int]]()
        for uid in range(500):
            contacts = contact_points(() if use_discovery else shared, uid)
            if use_discovery:
                contacts.set_seeds(shared)
            assert contacts.points == shared
            assert contacts.candidates() == contacts.candidates()
            first_choices[contacts.candidates()[0]] += 1
        assert len(first_choices) == 5
        assert max(first_choices.values()) < 150


def test_contact_point_that_failed_last_is_dialled_last() -> None:
    """K3: also if others have failed more often. So a client does not return to a node that has just sent it away."""
    contacts = contact_points((("a", 1), ("b", 1)), 7)
    for name in ("b", "b", "a"):
        contacts.mark_failed((name, 1))
    assert contacts.candidates() == (("b", 1), ("a", 1))


def test_failed_contact_point_is_dialled_last() -> None:
    contacts = contact_points((("a", 1), ("b", 1), ("c", 1)), 2)
    contacts.mark_failed(("a", 1))
    assert contacts.candidates() == (("b", 1), ("c", 1), ("a", 1))
    contacts.mark_failed(("b", 1))
    contacts.mark_failed(("b", 1))
    assert contacts.candidates() == (("c", 1), ("a", 1), ("b", 1))
    contacts.mark_working(("b", 1))
    assert contacts.candidates() == (("b", 1), ("c", 1), ("a", 1))
    assert contacts.points == (("a", 1), ("b", 1), ("c", 1))


def test_dial_that_has_only_lost_the_race_does_not_count_as_failed() -> None:
    """K3: on a slow network, the second dial starts before the first ends. Its node must be the first in the next round."""
    contacts = contact_points((("a", 1), ("b", 1), ("c", 1)), 2)
    first, second, third = contacts.candidates()

    async def dial_slowly(contact):
        await trio.sleep(1.5 * NEXT_DIAL)

    contacts._dial = dial_slowly
    trio.run(lambda: contacts._dial_all({}, is_first=True), clock=trio.testing.MockClock(autojump_threshold=0))
    assert contacts.candidates() == (second, third, first)


def test_further_rounds_dial_only_members_that_stay_and_have_the_role() -> None:
    """K3: a joining member counts, because it may be up by then."""
    contacts = contact_points((("seed", 1),), 7)
    joining = Member(1, "joining", 1, "n1", ("front",), MemberStatus.JOINING)
    leaving = Member(2, "leaving", 1, "n2", ("front",), MemberStatus.LEAVING)
    contacts.set_known_members([joining, leaving, member(3)], "front")
    assert list(contacts.candidates()) == [("seed", 1)]
    contacts._rounds = 2
    assert list(contacts.candidates()) == [("seed", 1), ("joining", 1)]
