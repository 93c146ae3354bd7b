"""Messages between nodes about the members of their cluster. Pure.

`FailureDetector` handles the `DetectorMessage`s, `ClusterService` those about the store, and `Gossip` all others. Any
message may be lost, repeated or late. The connection identifies its sender. The order of fields is the wire format: add new
fields at the end, with a default. A new field in a `MembershipView` also changes its hash, see
`casty_trio._base.interfaces.member`.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from casty_trio._base.errors import ProtocolError
from casty_trio._base.interfaces.member import Member
from casty_trio._cluster.membership.membership_view import MAX_MEMBERS, MembershipView, is_consistent
from casty_trio._wire.serialization.protocol_messages import StrictDecoder, encode_message, strict_decoder

Address = tuple[str, int]
"""The host and port of a node."""

Addresses = Annotated[tuple[Address, ...], Meta(max_length=MAX_MEMBERS)]

ClusterSize = Annotated[int, Meta(ge=0, le=MAX_MEMBERS)]

# --- Detecting failures -----------------------------------------------------------------------------------------------


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A heartbeat; the receiver replies with a `Pong` of the same number."""

    seq: int


class Pong(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The reply to a `Ping`."""

    seq: int


class Probe(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Asks the receiver to ping the member ``target``."""

    target: int
    number: int


class ProbeReply(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The reply to a `Probe`: whether the target has replied in time."""

    target: int
    number: int
    alive: bool


DetectorMessage = Ping | Pong | Probe | ProbeReply


# --- Joining or founding a cluster ------------------------------------------------------------------------------------


class Survey(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Asks which cluster the receiver is in, and reports the cluster of the sender.

    Attributes:
        cluster: the id of the sender's cluster; 0 if it is in none.
        size: the number of its members.
    """

    cluster: int
    size: ClusterSize


class SurveyReply(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Reports which cluster the sender is in, as the reply to a `Survey`.

    Attributes:
        cluster: the id of the cluster; 0 for none.
        size: the number of its members.
        able: whether the replying node could found a cluster, because enough of its seeds are in none.
        counts: whether the receiver is a seed of the replying node.
    """

    cluster: int
    size: ClusterSize
    able: bool = False
    counts: bool = False


class FoundingClaim(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Requests the right to found a cluster. ``number`` counts the claims of the sender."""

    number: int


class FoundingClaimReply(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Grants or refuses a node's request to found a cluster. After a grant, a seed refuses other nodes for a while."""

    number: int
    granted: bool


class Join(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Requests to be admitted to the cluster.

    Attributes:
        member: the sender.
        moves: whether the sender's cluster has dissolved to join this one.
        connected: the nodes to which the sender has a connection.
        failed: the nodes that the sender has dialled in vain.
    """

    member: Member
    moves: bool = False
    connected: Addresses = ()
    failed: Addresses = ()


class JoinRefused(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The reply to `Join` if the node cannot be admitted.

    Attributes:
        reason: the error message; empty if the node only needs time to connect.
        connect_to: the members to which the node needs connections.
    """

    reason: Annotated[str, Meta(max_length=1_000)]
    connect_to: Addresses = ()


# --- Gossip -----------------------------------------------------------------------------------------------------------


class GossipStatus(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """A hash of the sender's membership view. A receiver whose hash differs replies with its whole view."""

    cluster: int
    fingerprint: int


class GossipView(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """The whole view of the sender."""

    view: MembershipView


# --- The store --------------------------------------------------------------------------------------------------------


class CounterStandsStill(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """Reports that the sender reaches the store, and that the receiver's heartbeat counter there has stopped growing.

    With ``owns_runs``, the sender has found workflows there that the receiver has taken, and serves their type.
    """

    owns_runs: bool = False


class Replaced(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Reports that the sender has founded a new cluster in the store, and has deleted the row of the receiver."""


# --- Sending and receiving --------------------------------------------------------------------------------------------

Message = (
    DetectorMessage
    | Survey
    | SurveyReply
    | FoundingClaim
    | FoundingClaimReply
    | Join
    | JoinRefused
    | GossipStatus
    | GossipView
    | CounterStandsStill
    | Replaced
)


class SendToAddress(msgspec.Struct, frozen=True):
    """An effect: send a message if there is a connection. ``uid`` 0 means any process at the address."""

    address: Address
    uid: int
    message: Message


pack: Final = encode_message
_decode: Final[StrictDecoder[Message]] = strict_decoder(Message, "a membership message")


def unpack(body: memoryview | bytes) -> Message:
    """Decode the body of a MEMBERSHIP or VIEW frame.

    Raises:
        ProtocolError: it is malformed, or contains an invalid view.
    """
    message = _decode(body)
    if isinstance(message, GossipView) and not is_consistent(message.view):
        raise ProtocolError("a view of the cluster is malformed: its rows contradict each other")
    return message
