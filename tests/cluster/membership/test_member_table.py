"""The table of members in a store."""

from casty_trio._cluster.membership.member_table import MemberChange


def test_repr_of_a_change_leaves_out_the_secrets() -> None:
    assert repr(MemberChange(3, 5, ("secret",), removed=(7,))) == "<MemberChange version=3 row=None removed=(7,)>"
