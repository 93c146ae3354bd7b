"""Encoding of membership messages: each can be decoded again, and malformed ones are refused."""

import msgspec
import pytest
from hypothesis import given, strategies as st

from casty_trio._base.errors import ProtocolError
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership import messages
from casty_trio._cluster.membership.membership_view import MAX_MEMBERS, MembershipView, Observation, SeenView

MEMBER = Member(7, "10.0.0.1", 25_520, "node-1", ("web",), MemberStatus.UP, 1, 2)
VIEW = MembershipView(5, (MEMBER,), ((3, 1),), (Observation(7, 1, ((7, 0),)),), (SeenView(7, 1, 9),), 0)
MESSAGES = [
    messages.Survey(1, 2),
    messages.SurveyReply(1, 2, able=True, counts=True),
    messages.FoundingClaim(1),
    messages.FoundingClaimReply(1, granted=True),
    messages.Join(MEMBER),
    messages.JoinRefused("no"),
    messages.GossipStatus(1, 2),
    messages.GossipView(VIEW),
    messages.Ping(1),
    messages.Pong(1),
    messages.Probe(1, 2),
    messages.ProbeReply(1, 2, alive=True),
    messages.CounterStandsStill(),
    messages.Replaced(),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_each_message_can_be_decoded_again(message: messages.Message) -> None:
    assert messages.unpack(messages.pack(message)) == message


def test_examples_include_every_message_type() -> None:
    assert {type(message) for message in MESSAGES} == set(messages.Message.__args__)


@given(st.binary(max_size=200))
def test_w2_random_bytes_decode_or_raise_protocol_error(body: bytes) -> None:
    try:
        messages.unpack(body)
    except ProtocolError:
        return


@given(st.sampled_from(MESSAGES), st.data())
def test_w2_changed_bytes_decode_or_raise_protocol_error(message: messages.Message, data: st.DataObject) -> None:
    body = bytearray(messages.pack(message))
    body[data.draw(st.integers(0, len(body) - 1))] = data.draw(st.integers(0, 255))
    try:
        messages.unpack(bytes(body))
    except ProtocolError:
        return


def test_view_without_a_cluster_id_is_refused() -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        messages.unpack(messages.pack(messages.GossipView(msgspec.structs.replace(VIEW, cluster=0))))


MAX_UINT64 = 2**64 - 1


@pytest.mark.parametrize(
    "view",
    [
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, counter=MAX_UINT64),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, up_number=MAX_UINT64),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, up_number=-1),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, port=65_536),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, host="h" * 256),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, node_id=""),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, node_id="n" * 256),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, roles=("r" * 65,)),)),
        msgspec.structs.replace(VIEW, members=(msgspec.structs.replace(MEMBER, roles=("r",) * 65),)),
        msgspec.structs.replace(VIEW, removed=((3, MAX_UINT64),)),
        msgspec.structs.replace(VIEW, observations=(Observation(7, MAX_UINT64),)),
        msgspec.structs.replace(VIEW, observations=(Observation(7, 1, ((7, MAX_UINT64),)),)),
        msgspec.structs.replace(VIEW, seen=(SeenView(7, MAX_UINT64, 9),)),
    ],
)
def test_w2_view_with_invalid_numbers_or_addresses_is_refused(view: MembershipView) -> None:
    """Nodes increment the numbers that they receive, and the result must still be encodable."""
    with pytest.raises(ProtocolError, match="malformed"):
        messages.unpack(messages.pack(messages.GossipView(view)))


def test_w2_impossible_cluster_size_is_refused() -> None:
    """Nodes leave their own cluster for a larger one."""
    for message in (messages.Survey(1, MAX_MEMBERS + 1), messages.SurveyReply(1, MAX_MEMBERS + 1), messages.Survey(1, -1)):
        with pytest.raises(ProtocolError, match="malformed"):
            messages.unpack(messages.pack(message))
