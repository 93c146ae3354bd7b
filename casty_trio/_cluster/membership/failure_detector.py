"""Detects unreachable members by heartbeats, as in SWIM (Das et al. 2002). Pure; `ClusterService` drives it.

Each node pings its next few neighbours on a ring that all nodes compute alike. For each monitored member:

```text
            no reply for too long                 every helper failed, or none was found
REACHABLE -------------------------> PROBING ----------------------------------------------> SUSPECTED
    ^                                   |                                                        |
    +------- reply, or a helper reached it --------------- reply, or it has refuted -------------+
```

- **Too long** depends on phi, the suspicion level of the phi accrual failure detector (Hayashibara et al. 2004); see
  `PhiDetector`.
- **Only replies to own pings count.** A round trip proves that the connection works in both directions. A ping from the
  other node does not prove that the pings of this node arrive there.
- **Helpers** are other members that this node asks to ping a silent one (`Probe`).
- **A refused connection** means that nothing listens at the address of a member any more, so its process has probably ended.
  Then this node asks the helpers immediately. A paused or slow process refuses no connection, because its operating
  system accepts them. A missing machine refuses none either.
- **A late node suspects nobody.** A node is *late* if it was paused or blocked. Then all members get their full time again.
- **Local health** (Lifeguard, Dadgar et al. 2018): this node may be slow itself if helpers reply to its pings but not to its
  probes, or if others suspect it. Then it gives all members more time. While nobody replies at all, it gives them no more,
  because a node that is cut off has to notice that in time.
- **Silent neighbours do not count.** Further members are monitored in their place, so that soon all members beyond a
  network partition are suspected.
- A suspected member is pinged until it replies or is removed, because this node has to withdraw its suspicion.
"""

import math
import random
import zlib
from collections import deque
from collections.abc import Sequence
from statistics import NormalDist
from typing import Final

import msgspec

from casty_trio._actors.metrics.statistics import DetectorStatistics
from casty_trio._base.settings import DetectorSettings
from casty_trio._cluster.membership.messages import DetectorMessage, Ping, Pong, Probe, ProbeReply

# --- Phi --------------------------------------------------------------------------------------------------------------

THRESHOLD: Final = 8.0
"""The phi at which a silence counts. It moves that moment only a little, so programs set ``pause`` instead."""

ASSUMED_SAMPLES: Final = 10
"""The detector starts with this many samples of the expected interval, so that a few irregular replies change little."""

MAX_SAMPLES: Final = 200
"""The number of intervals that are kept for each monitored member."""

MIN_SPREAD: Final = 0.1
"""The smallest standard deviation of the intervals, in seconds. It prevents false suspicions after very regular replies."""

MONITORED: Final = 5
"""The number of nodes that each node monitors: its successors on a ring that all nodes compute alike."""

PROBES: Final = 3
"""The number of other nodes that are asked to ping a silent node before it is suspected."""

LATE_AFTER: Final = 0.5
"""The delay of a node's own heartbeats, in seconds, after which it suspects no other node until it has caught up."""

WORST_HEALTH: Final = 7
"""The limit of the score that grows while this node itself seems slow.

With this score, the node waits eight times ``pause`` and ``probe_timeout`` before it suspects a member.
"""


class PhiDetector:
    """Computes when a member has been silent for too long, from the times of its earlier replies.

    Phi says how suspicious a silence is: 8 means that one in 10**8 replies comes later than this. The times between replies
    are assumed to have a normal distribution.

    Parameters:
        settings: the expected interval.

    Attributes:
        mean: the mean interval in seconds.
        spread: the standard deviation of the intervals in seconds, but at least `MIN_SPREAD`.

    Examples:
        >>> detector = PhiDetector(DetectorSettings())
        >>> detector.on_reply(0.0)
        >>> round(detector.overdue_at(pause=3.0), 2)
        4.56
    """

    __slots__ = ("_last", "_samples", "_silent_since", "_tolerance", "mean", "spread")

    def __init__(self, settings: DetectorSettings) -> None:
        self._tolerance = -NormalDist().inv_cdf(10.0**-THRESHOLD)
        self._samples = deque[float]([settings.heartbeat] * ASSUMED_SAMPLES, maxlen=MAX_SAMPLES)
        self._silent_since = math.inf
        self._last: float | None = None  # the latest reply; None if the current interval is not typical
        self.mean: float = settings.heartbeat
        self.spread: float = MIN_SPREAD

    def on_reply(self, now: float) -> None:
        # An interval that only `pause` has made acceptable is not remembered: it would slow down the detector for long.
        if self._last is not None and now < self._last + self.mean + self._tolerance * self.spread:
            self._samples.append(now - self._last)
            count = len(self._samples)
            self.mean = math.fsum(self._samples) / count
            self.spread = max(MIN_SPREAD, math.dist(self._samples, [self.mean] * count) / math.sqrt(count))
        self._last = self._silent_since = now

    def restart_silence(self, now: float) -> None:
        """Measure the member's silence from now on, and do not use the current interval as a sample."""
        self._last = None
        self._silent_since = now

    def overdue_at(self, pause: float) -> float:
        """When phi reaches the threshold if no reply comes; infinity before the first reply or `restart_silence`.

        Parameters:
            pause: seconds by which a reply may be later than usual.
        """
        return self._silent_since + self.mean + pause + self._tolerance * self.spread


# --- Effects ----------------------------------------------------------------------------------------------------------


class SendHeartbeat(msgspec.Struct, frozen=True):
    """An effect: send a message of the failure detector to a node, or drop it if there is no connection."""

    uid: int
    message: DetectorMessage


class SuspectMember(msgspec.Struct, frozen=True):
    """An effect: report a member as unreachable, because neither direct nor indirect pings reach it."""

    uid: int


class TrustMember(msgspec.Struct, frozen=True):
    """An effect: report a suspected member as reachable again."""

    uid: int


class NodeLate(msgspec.Struct, frozen=True):
    """An effect: report that this process was paused or blocked for some seconds."""

    seconds: float


DetectorEffect = SendHeartbeat | SuspectMember | TrustMember | NodeLate


# --- State ------------------------------------------------------------------------------------------------------------

MAX_OPEN_PINGS: Final = 16
"""How many pings to a member wait for a reply. The reply to an older ping does not prove that the member still runs."""

MAX_HELPER_PROBES: Final = 64
"""How many members a node pings for others at a time. It ignores further requests."""

_COUNTED: Final = ("pings", "pongs", "received", "suspicions", "recoveries", "reached_by_others", "missing", "late")


class IndirectProbe(msgspec.Struct):
    """A request to other members (helpers) to ping a silent member. ``pending`` has the helpers that have not replied."""

    number: int
    started: float
    deadline: float
    pending: list[int]


class MonitoredMember(msgspec.Struct):
    """A member that this node pings.

    Attributes:
        uid: the member.
        detector: computes phi.
        reached_at: when the latest successful ping or indirect probe started; at first, when this node started
            to monitor it.
        acked_ping_sent_at: when this node sent the latest ping to which the member has replied.
        open_pings: number and time of the pings that still wait for a reply.
        probe: the running probe by helpers, if there is one.
        suspected: whether this node has reported it as unreachable.
    """

    uid: int
    detector: PhiDetector
    reached_at: float
    acked_ping_sent_at: float = -math.inf
    open_pings: deque[tuple[int, float]] = msgspec.field(default_factory=lambda: deque(maxlen=MAX_OPEN_PINGS))
    probe: IndirectProbe | None = None
    suspected: bool = False

    @property
    def has_replied(self) -> bool:
        return self.acked_ping_sent_at > -math.inf

    def excuse(self, now: float) -> None:
        """Restart the member's heartbeat timeout, and stop waiting for other members that were asked to ping it."""
        self.probe = None
        self.detector.restart_silence(now)

    def on_pong(self, now: float, seq: int) -> bool:
        """Record the member's reply to the ping with the number ``seq``.

        Returns False, and ignores the reply, if it is a duplicate or the ping is too old.
        """
        pings = self.open_pings
        if all(number != seq for number, _ in pings):
            return False
        while pings and pings[0][0] <= seq:
            self.acked_ping_sent_at = pings.popleft()[1]
        # A reply is as old as its ping, because a slow connection delivers old replies.
        self.reached_at = max(self.reached_at, self.acked_ping_sent_at)
        self.detector.on_reply(now)
        self.probe = None
        return True


class HelperProbe(msgspec.Struct, frozen=True):
    """A ping that this node has sent on behalf of another node, for an indirect probe."""

    requester: int
    target: int
    number: int
    deadline: float


def ring_position(uid: int) -> tuple[int, int]:
    """Return a node's sort key for the hash ring, on which each node monitors its successors.

    It is part of the protocol: all nodes must compute the same.

    Examples:
        >>> sorted([1, 2, 3, 4], key=ring_position)
        [1, 4, 2, 3]
    """
    return zlib.crc32(uid.to_bytes(8, "big")), uid


class FailureDetector:
    """Monitors other members for one node.

    Call `tick` at `next_wakeup`, pass in the messages of other nodes, and carry out the returned effects in their order.

    Parameters:
        uid: this node.
        settings: intervals and timeouts.
        rng: selects helpers.
        monitored: the number of neighbours while none is silent.
        probes: the number of helpers for a silent member.

    Attributes:
        refusing: members whose address refuses connections. The caller deletes a uid from this set when the member is
            connected or gone.

    Examples:
        >>> detector = FailureDetector(1, DetectorSettings(), random.Random(1))
        >>> detector.set_members(0.0, [2])
        >>> detector.next_wakeup, detector.tick(0.0), detector.next_wakeup
        (0.0, [SendHeartbeat(uid=2, message=Ping(seq=1))], 1.0)
        >>> detector.on_message(0.1, 2, Pong(1))
        []
    """

    def __init__(
        self, uid: int, settings: DetectorSettings, rng: random.Random, *, monitored: int = MONITORED, probes: int = PROBES
    ) -> None:
        self.refusing: set[int] = set()
        self._uid = uid
        self._settings = settings
        self._rng = rng
        self._members: frozenset[int] = frozenset()
        self._ring: tuple[int, ...] = ()  # the other members, starting with the next one
        self._min_neighbours = monitored
        self._neighbour_count = monitored
        self._helper_count = probes
        self._monitors_all = False
        self._monitored: dict[int, MonitoredMember] = {}
        self._helper_probes: dict[int, HelperProbe] = {}  # by the number of the ping
        self._next_beat = math.inf
        self._last_ping = 0
        self._last_probe = 0
        self._health_score = 0  # the score of Lifeguard: 0 is healthy, `WORST_HEALTH` is the worst
        self._isolated = False  # no monitored member replies
        self._is_extra_beat = False  # whether the next pings come before the members had time to reply to the last ones
        self._counts = dict.fromkeys(_COUNTED, 0)
        self._max_lateness = 0.0

    @property
    def next_wakeup(self) -> float:
        """When `tick` is due; infinity while nobody is monitored."""
        deadlines = [probe.deadline for probe in self._helper_probes.values()]
        return min((self._next_beat, *deadlines, *map(self._due, self._monitored.values())))

    @property
    def neighbours(self) -> tuple[int, ...]:
        """The uids of the members that this node pings: its successors on the hash ring, or all after `monitor_all`."""
        return self._ring if self._monitors_all else self._ring[: self._neighbour_count]

    @property
    def statistics(self) -> DetectorStatistics:
        monitored = self._monitored.values()
        return DetectorStatistics(
            watched=len(monitored),
            suspected=sum(member.suspected for member in monitored),
            probing=sum(member.probe is not None for member in monitored),
            helping=len(self._helper_probes),
            health=self._health_score,
            latest=self._max_lateness,
            **self._counts,
        )

    def set_members(self, now: float, uids: Sequence[int]) -> None:
        """Set the members that this node may monitor, or ask to ping a silent member. Their order does not matter."""
        members = frozenset(uids) - {self._uid}
        if members == self._members:
            return
        here = ring_position(self._uid)
        self._members = members
        self._ring = tuple(sorted(members, key=lambda uid: (ring_position(uid) < here, ring_position(uid))))
        self._select_monitored(now)
        if not self._monitored:
            self._next_beat = math.inf
        elif self._next_beat == math.inf:
            self._next_beat = now

    def tick(self, now: float) -> list[DetectorEffect]:
        """Return the effects that are due: heartbeats, indirect pings of silent members, and new suspicions."""
        effects = self.check_lateness(now)
        if now >= self._next_beat:
            effects += self._ping_all(now)
        for seq, probe in [*self._helper_probes.items()]:
            if now >= probe.deadline:
                del self._helper_probes[seq]
                effects.append(SendHeartbeat(probe.requester, ProbeReply(probe.target, probe.number, False)))
        for member in self._monitored.values():
            if now >= self._due(member):
                effects += self._suspect(now, member) if member.probe else self._start_probe(now, member)
        return effects

    def _due(self, member: MonitoredMember) -> float:
        """When a member is probed or suspected if it stays silent; infinity if it is suspected already."""
        if member.probe is not None:
            return member.probe.deadline
        return math.inf if member.suspected else member.detector.overdue_at(self._settings.pause * self._patience)

    # --- Messages of other nodes --------------------------------------------------------------------------------------

    def on_message(self, now: float, sender: int, message: DetectorMessage) -> list[DetectorEffect]:
        effects = self.check_lateness(now)
        self.refusing.discard(sender)  # it may have connected while this node's dial was refused
        self._counts["received"] += 1
        match message:
            case Ping(seq):
                return [*effects, SendHeartbeat(sender, Pong(seq))]
            case Pong(seq):
                return [*effects, *self._on_pong(now, sender, seq)]
            case Probe():
                return [*effects, *self._on_probe(now, sender, message)]
            case _:
                return [*effects, *self._on_probe_reply(now, sender, message)]

    def _on_pong(self, now: float, sender: int, seq: int) -> list[DetectorEffect]:
        effects: list[DetectorEffect] = []
        probe = self._helper_probes.get(seq)
        if probe is not None and probe.target == sender:
            del self._helper_probes[seq]
            effects.append(SendHeartbeat(probe.requester, ProbeReply(probe.target, probe.number, True)))
        member = self._monitored.get(sender)
        if member is None or not member.on_pong(now, seq):
            return effects
        self._counts["pongs"] += 1
        if member.suspected:
            self._counts["recoveries"] += 1
            effects.append(TrustMember(sender))
            self._withdraw_suspicion(member)
        return effects

    def _on_probe(self, now: float, requester: int, probe: Probe) -> list[DetectorEffect]:
        """Handle another node's request to ping a member for it, and return that ping.

        If the target is not a member or refuses connections, return a negative reply instead.
        """
        target = probe.target
        number = probe.number
        if target not in self._members or target in self.refusing:
            return [SendHeartbeat(requester, ProbeReply(target, number, target == self._uid))]
        if len(self._helper_probes) >= MAX_HELPER_PROBES:
            return []
        self._last_ping += 1
        self._helper_probes[self._last_ping] = HelperProbe(requester, target, number, now + self._settings.probe_timeout)
        return [SendHeartbeat(target, Ping(self._last_ping))]

    def _on_probe_reply(self, now: float, sender: int, reply: ProbeReply) -> list[DetectorEffect]:
        """Handle the reply of ``sender``, which this node has asked to ping a silent member.

        A successful ping restarts the silent member's timeout. The silent member is suspected when all members that were
        asked have reported a failure.
        """
        member = self._monitored.get(reply.target)
        probe = member.probe if member is not None else None
        if member is None or probe is None or probe.number != reply.number or sender not in probe.pending:
            return []
        if reply.alive:
            self._counts["reached_by_others"] += 1
            member.reached_at = max(member.reached_at, probe.started)
            member.excuse(now)
            return []
        probe.pending.remove(sender)
        return [] if probe.pending else self._suspect(now, member)

    def on_connection_refused(self, now: float, uid: int) -> list[DetectorEffect]:
        """Start an indirect probe of a member immediately, because nothing listens at its address."""
        member = self._monitored.get(uid)
        is_new = uid not in self.refusing
        self.refusing.add(uid)
        if not is_new or member is None or member.suspected or member.probe is not None or len(self._members) < 2:
            return []
        return self._start_probe(now, member)

    # --- Refuted suspicions -------------------------------------------------------------------------------------------

    def on_refuted(self, now: float, uid: int) -> None:
        """Stop suspecting the member ``uid``, because it has announced by gossip that it is alive.

        If ``uid`` is this node, it was wrongly suspected and may be slow. So it waits longer for replies to its pings.
        """
        if uid == self._uid:
            self._change_health_score(1)
        member = self._monitored.get(uid)
        if member is not None and member.suspected:
            self._counts["reached_by_others"] += 1
            self._withdraw_suspicion(member)
            member.excuse(now)

    def monitor_all(self, now: float, *, wanted: bool) -> None:
        """With ``wanted``, monitor all members and ping them now. Otherwise, return to the successors on the hash ring."""
        self._monitors_all = wanted
        self._select_monitored(now)
        if wanted and self._monitored:
            self._next_beat = now
            self._is_extra_beat = True

    def acked_ping_sent_at(self, uid: int) -> float:
        """When this node sent the latest ping to which a member has replied; minus infinity if there is none."""
        member = self._monitored.get(uid)
        return member.acked_ping_sent_at if member is not None else -math.inf

    def out_of_touch(self, now: float, within: float) -> bool:
        """Whether half or more of the monitored members have replied to no ping of the last ``within`` seconds.

        True means that this node may be cut off, and about to be removed. A reply to an indirect ping, sent through another
        member, also counts. A member that has had no time for its first reply is left out.
        """
        silent = sum(member.reached_at < now - within for member in self._monitored.values())
        reached = sum(member.has_replied and member.reached_at >= now - within for member in self._monitored.values())
        return silent > 0 and silent >= reached

    # --- Lateness and health of this node -----------------------------------------------------------------------------

    def check_lateness(self, now: float) -> list[DetectorEffect]:
        """Detect that this process was paused: the heartbeat is overdue. Then restart all timeouts, and return `NodeLate`.

        Call this before each decision, so that a pause of this node does not look like the silence of others.
        """
        lateness = now - self._next_beat
        if lateness <= LATE_AFTER:
            return []
        self._counts["late"] += 1
        self._max_lateness = max(self._max_lateness, lateness)
        for member in self._monitored.values():
            member.excuse(now)
        self._helper_probes.clear()  # their results are unknown
        self._next_beat = now
        return [NodeLate(lateness)]

    @property
    def _patience(self) -> int:
        """The factor by which this node extends the timeouts of other members while it seems to be slow itself."""
        return 1 if self._isolated else self._health_score + 1

    def _change_health_score(self, change: int) -> None:
        self._health_score = min(max(self._health_score + change, 0), WORST_HEALTH)

    # --- Heartbeats ---------------------------------------------------------------------------------------------------

    def _ping_all(self, now: float) -> list[DetectorEffect]:
        if not self._is_extra_beat:
            self._evaluate_last_beat(now)
        self._is_extra_beat = False
        self._next_beat = now + self._settings.heartbeat
        effects: list[DetectorEffect] = []
        for member in self._monitored.values():
            self._last_ping += 1
            member.open_pings.append((self._last_ping, now))
            effects.append(SendHeartbeat(member.uid, Ping(self._last_ping)))
        self._counts["pings"] += len(effects)
        return effects

    def _evaluate_last_beat(self, now: float) -> None:
        """Adapt the monitoring to the replies to the previous heartbeat.

        If all unsuspected members have replied, this node is not slow, so its extended timeouts shrink. For each silent
        member, two more members are monitored.
        """
        trusted = [member for member in self._monitored.values() if not member.suspected]
        self._isolated = all(member.open_pings for member in self._monitored.values())
        all_replied = trusted and all(member.has_replied and not member.open_pings for member in trusted)
        self._change_health_score(-1 if all_replied else 0)
        silent = sum(bool(self._monitored[uid].open_pings) for uid in self.neighbours)
        self._neighbour_count = self._min_neighbours + 2 * silent
        self._select_monitored(now)

    def _select_monitored(self, now: float) -> None:
        """Recompute which members this node pings: its successors on the hash ring, and all that it suspects."""
        suspected = [uid for uid, member in self._monitored.items() if member.suspected and uid in self._members]
        selected = dict.fromkeys((*self.neighbours, *suspected))
        self._monitored = {uid: self._monitored.get(uid) or self._new_member(now, uid) for uid in selected}

    def _new_member(self, now: float, uid: int) -> MonitoredMember:
        detector = PhiDetector(self._settings)
        detector.restart_silence(now)
        return MonitoredMember(uid, detector, now)

    # --- Suspicion ----------------------------------------------------------------------------------------------------

    def _start_probe(self, now: float, member: MonitoredMember) -> list[DetectorEffect]:
        """Return requests to a few random other members to ping a silent member. If none can be asked, suspect it now."""
        others = [
            uid for uid in self._ring if uid not in self._monitored or (self._is_responsive(uid) and uid != member.uid)
        ]
        helpers = self._rng.sample(others, min(self._helper_count, len(others)))
        self._last_probe += 1
        deadline = now + 2 * self._settings.probe_timeout * self._patience
        member.probe = IndirectProbe(self._last_probe, now, deadline, helpers)
        if not helpers:
            return self._suspect(now, member)
        return [SendHeartbeat(uid, Probe(member.uid, self._last_probe)) for uid in helpers]

    def _is_responsive(self, uid: int) -> bool:
        """Whether a member is monitored, is not suspected, and has replied to one of its last two pings."""
        member = self._monitored.get(uid)
        return member is not None and member.has_replied and not member.suspected and len(member.open_pings) < 2

    def _suspect(self, now: float, member: MonitoredMember) -> list[DetectorEffect]:
        """Mark a member as suspected after direct and indirect pings have failed, and return the effect that reports it.

        Healthy members that were asked to ping ``member`` should have sent a result. Each missing result suggests that this
        node is slow, and extends the time that it waits for replies.
        """
        pending = member.probe.pending if member.probe is not None else []
        missing = sum(map(self._is_responsive, pending))
        member.probe = None
        member.suspected = True
        self._counts["missing"] += missing
        self._counts["suspicions"] += 1
        self._change_health_score(missing)
        return [SuspectMember(member.uid)]

    def _withdraw_suspicion(self, member: MonitoredMember) -> None:
        member.suspected = False
        if member.uid not in self.neighbours:  # it was monitored only because it was suspected
            del self._monitored[member.uid]
