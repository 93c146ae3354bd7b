"""Clusters of `FailureDetector` state machines on a virtual clock, without Trio and sockets.

Each message is delayed by up to ``jitter`` seconds. Messages between two nodes keep their order, as on a connection. A node
may crash or pause. When it continues, it handles the queued messages before or after its own timers, at random. Connections
can be cut in each direction.
"""

import heapq
import math
import random
from collections.abc import Callable, Iterable

from casty_trio._cluster.membership.failure_detector import (
    DetectorEffect,
    FailureDetector,
    NodeLate,
    SendHeartbeat,
    SuspectMember,
    TrustMember,
)
from casty_trio._cluster.membership.messages import DetectorMessage
from casty_trio.settings import DetectorSettings

DEFAULTS = DetectorSettings()


class Cluster:
    """Nodes with the uids 1 to ``nodes``, which all know each other."""

    def __init__(self, nodes: int, seed: int, *, jitter: float = 0.2, settings: DetectorSettings = DEFAULTS) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.jitter = jitter
        self.messages = 0
        self.reports: list[tuple[float, int, SuspectMember | TrustMember | NodeLate]] = []
        """Suspicions, their ends and delays of the node itself, each with its time and the uid of the reporting node."""
        self.nodes = {uid: FailureDetector(uid, settings, random.Random(f"{seed}/{uid}")) for uid in range(1, nodes + 1)}
        self.crashed: dict[int, float] = {}
        self.cut: set[tuple[int, int]] = set()
        self._events: list[tuple[float, int, int, int, DetectorMessage | None]] = []
        self._order = 0
        self._wakeups = dict.fromkeys(self.nodes, math.inf)
        self._last_arrivals = {(one, other): 0.0 for one in self.nodes for other in self.nodes}
        self._paused: dict[int, list[tuple[int, DetectorMessage]]] = {}
        for uid, node in self.nodes.items():
            self.now = self.rng.random()
            node.set_members(self.now, [*self.nodes])
            self.perform(uid, ())
        self.now = 0.0

    def schedule(self, time: float, uid: int, sender: int, message: DetectorMessage | None) -> None:
        """Add a message, or a wake-up of the node if there is none."""
        self._order += 1
        heapq.heappush(self._events, (time, self._order, uid, sender, message))

    def perform(self, uid: int, effects: Iterable[DetectorEffect]) -> None:
        """Perform the effects of a node, and schedule its next wake-up."""
        for effect in effects:
            if not isinstance(effect, SendHeartbeat):
                self.reports.append((self.now, uid, effect))
            elif (uid, effect.uid) not in self.cut:
                arrival = max(self.now + self.rng.random() * self.jitter, self._last_arrivals[uid, effect.uid])
                self._last_arrivals[uid, effect.uid] = arrival
                self.schedule(arrival, effect.uid, uid, effect.message)
        wakeup = self.nodes[uid].next_wakeup
        if wakeup != self._wakeups[uid]:
            self._wakeups[uid] = wakeup
            if wakeup < math.inf:
                self.schedule(wakeup, uid, 0, None)

    def run(self, until: float) -> None:
        """Let virtual time pass until a given time."""
        events, crashed, paused, wakeups = self._events, self.crashed, self._paused, self._wakeups
        while events and events[0][0] <= until:
            self.now, _, uid, sender, message = heapq.heappop(events)
            if uid in crashed:
                continue
            if uid in paused:
                if message is not None:
                    paused[uid].append((sender, message))
            elif message is not None:
                self.messages += 1
                self.perform(uid, self.nodes[uid].on_message(self.now, sender, message))
            elif self.now == wakeups[uid]:
                wakeups[uid] = math.nan
                self.perform(uid, self.nodes[uid].tick(self.now))
        self.now = until

    def crash(self, uid: int) -> None:
        """Stop a node. Messages that it has sent still arrive."""
        self.crashed[uid] = self.now

    def pause(self, uid: int) -> None:
        """Suspend a node."""
        self._paused[uid] = []

    def resume(self, uid: int) -> None:
        """Continue a paused node. It handles queued messages and due timers together, in random order."""
        queued_messages = self._paused.pop(uid)
        node = self.nodes[uid]
        steps: list[Callable[[], list[DetectorEffect]]] = [
            lambda sender=sender, message=message: node.on_message(self.now, sender, message)  # type: ignore[misc]
            for sender, message in queued_messages
        ]
        steps.insert(self.rng.choice([0, len(steps)]), lambda: node.tick(self.now) if node.next_wakeup <= self.now else [])
        for step in steps:
            self.perform(uid, step())

    def suspicions(self) -> list[tuple[float, int, int]]:
        """Return the time, the suspecting node and the suspected node of each suspicion."""
        return [(time, uid, effect.uid) for time, uid, effect in self.reports if isinstance(effect, SuspectMember)]
