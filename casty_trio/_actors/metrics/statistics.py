"""Statistics of nodes, as frozen snapshots."""

from typing import Literal

import msgspec

ActorKind = Literal["sharded", "singleton", "actor", "workflow"]


class DetectorStatistics(msgspec.Struct, frozen=True):
    """Counters of a node's failure detector.

    Attributes:
        watched: number of nodes that are monitored now.
        suspected: number of them that are suspected now.
        probing: number of them that other nodes are asked to ping now.
        helping: number of nodes that this node pings now on request of others.
        health: the local health score, from 0 (healthy). The node waits ``health + 1`` times as long as usual.
        pings: number of pings that were sent.
        pongs: number of replies that counted.
        received: number of messages of the failure detector that came from other nodes.
        suspicions: number of suspicions.
        recoveries: number of suspected nodes that have replied again.
        reached_by_others: number of silent nodes that another node has reached, or that have refuted a suspicion.
        missing: number of helpers that did not report, although there was no other sign of a failure.
        late: number of times that the node's own timers were late.
        latest: longest such delay, in seconds.
    """

    watched: int
    suspected: int
    probing: int
    helping: int
    health: int
    pings: int
    pongs: int
    received: int
    suspicions: int
    recoveries: int
    reached_by_others: int
    missing: int
    late: int
    latest: float


class MembershipStatistics(msgspec.Struct, frozen=True):
    """Counters of a node for membership and the failure detector.

    Attributes:
        versions: number of changes of the membership. It stays the same while nothing happens.
        messages: number of messages about membership that were sent, including those of the failure detector.
        bytes: size of these messages.
        detector: statistics of the failure detector.
    """

    versions: int
    messages: int
    bytes: int
    detector: DetectorStatistics


class AccessStatistics(msgspec.Struct, frozen=True):
    """Connections that other nodes and clients have opened to a node.

    Attributes:
        connections: number of open connections after the handshake.
        handshaking: number of connections in their handshake.
        accepted: number of successful handshakes since the node started to listen.
        refused: number of failed handshakes by the code of their `HandshakeError`. ``crowded`` counts connections that gave
            way to newer ones.
        overloaded: number of asks that were refused because their client had too many open asks.
        slowed: number of times that a client had to wait because it sent too fast.
    """

    connections: int
    handshaking: int
    accepted: int
    refused: dict[str, int]
    overloaded: int
    slowed: int


class PeerStatistics(msgspec.Struct, frozen=True):
    """The state and counters of this node's connection to another node.

    Attributes:
        node_id: id of the other node; its address before the first connection.
        host: host that is dialled.
        port: port that is dialled.
        uid: number of the other node's start in the current or last connection; 0 if there was none.
        connected: whether there is a connection.
        dials: number of times that the node was dialled.
        held: number of messages that wait for a connection.
        held_bytes: size of these messages.
        queued_bytes: bytes that wait to be written to the connection.
        asks: number of asks to which the other node has not replied.
        watching: number of its actors that this node watches.
        watched: number of actors of this node that it watches.
    """

    node_id: str
    host: str
    port: int
    uid: int
    connected: bool
    dials: int
    held: int
    held_bytes: int
    queued_bytes: int
    asks: int
    watching: int
    watched: int
