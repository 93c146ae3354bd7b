"""Chooses the instance of a service that gets a message by key (R3). `_drawbacks` has the order of the reasons."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from casty_trio._actors.local_refs import LocalRef
from casty_trio._actors.refs import AskableRef
from casty_trio._base.interfaces.services import ServiceKey
from casty_trio._base.refs.ref import ActorRef
from casty_trio.errors import CircularAskError

if TYPE_CHECKING:
    from casty_trio._actors.base_runtime import BaseRuntime
    from casty_trio._actors.services.local_receptionist import LocalReceptionist

TOLERATED_ASKS: Final = 2
"""So many open asks do not make an instance busy. Otherwise, one long poll would move all other calls to other instances."""

FAILURE_PENALTY: Final = 1.0
"""Seconds for which a failed ask still counts as open. Otherwise, an instance that fails fast would look idle."""

SLOW_REPLY: Final = 0.1
"""Seconds from which a reply counts as slow. Below that, a local instance must not win against those of other nodes."""

SLOW_MEMORY: Final = 5.0
"""Seconds after which a slow reply is forgotten, so that its instance gets another chance."""

type Instance = AskableRef[Any]

type MessageKind = Literal["ask", "stream", "tell"]

type Drawbacks = tuple[bool, ...]
"""For each reason to prefer another instance, whether it applies. The strongest is first, so the smaller tuple is better."""


class InstanceChoice:
    """Chooses among the listed instances, from the view of one process. Drawbacks never exclude the only instance."""

    def __init__(self, runtime: BaseRuntime, services: LocalReceptionist) -> None:
        self._runtime = runtime
        self._services = services
        self._open_asks: Counter[ActorRef[Any]] = Counter()
        self._reply_times: dict[Instance, float] = {}  # of the last ask, for instances that were slow recently

    def _drawbacks(self, key: ServiceKey[Any], is_ask: bool, instance: Instance) -> Drawbacks:
        """The reasons to prefer another instance. Only among equal ones does `choose` compare load and speed."""
        remote = self._services.remote
        starting = self._services.starting(key.name)
        return (
            # 1. The ask would fail with `CircularAskError`.
            is_ask and _waits_for_caller(instance),
            # 2. The cluster suspects that the instance's node has crashed.
            not remote.is_reachable(instance),
            # 3. The node does not reply to the pings of this client, or has no connection to this node. It may only be busy.
            remote.is_silent(instance),
            # 4. The instance loads, or waits for its restart, so the message would wait, too.
            bool(starting) and instance in starting,
        )

    def choose(self, key: ServiceKey[Any], kind: MessageKind, skipped: Collection[Instance] = ()) -> Instance | None:
        """Choose the instance for a new message; None if no instance is listed besides those in ``skipped``."""
        self._runtime.check_thread()
        drawbacks = partial(self._drawbacks, key, kind != "tell")
        first = self._draw(key, drawbacks, skipped.__contains__)
        if first is None or not (self._open_asks or self._reply_times):
            return first

        # Tells and streams are not counted, so nothing would limit how many of them go to the faster instance.
        reply_time = self._reply_times.get(first, 0.0) if kind == "ask" else 0.0
        open_asks = self._open_asks
        if open_asks[first] <= TOLERATED_ASKS and not reply_time:
            return first

        second = self._draw(key, drawbacks, lambda each: each == first or each in skipped)
        if second is None or drawbacks(second) > drawbacks(first):
            return first

        # 5. A second random instance is much less busy. Small differences do not count, so equal instances get equal shares.
        if open_asks[first] > 2 * open_asks[second] + TOLERATED_ASKS:
            return second

        # 6. It has replied much faster, and is hardly busier. Each of many callers has too few open asks for reason 5.
        is_faster = reply_time > 2 * self._reply_times.get(second, 0.0)
        return second if is_faster and open_asks[second] <= open_asks[first] + TOLERATED_ASKS else first

    def choose_substitute(self, name: str, stopped: ActorRef[Any] | None = None) -> Instance | None:
        """Choose the instance for a message that the instance ``stopped`` has not started; None if none could handle it.

        Unlike a new message, this one is counted as lost if it stays here. So it never goes to an unreachable node.
        """

        def is_excluded(instance: Instance) -> bool:
            if isinstance(instance, LocalRef):  # in a shutdown, the stopping instances stay listed
                return instance == stopped or instance.cell.life.is_stopping or self._runtime.is_stopping_actors()
            return not self._services.remote.is_reachable(instance)

        key = ServiceKey[Any](name)
        return self._draw(key, lambda each: (not has_room(each), *self._drawbacks(key, False, each)), is_excluded)

    def is_better_to_leave(self, key: ServiceKey[Any], instance: Instance) -> bool:
        """Whether the node of an asked instance seems to have crashed, while that of another instance replies."""
        remote = self._services.remote

        def seems_crashed(ref: ActorRef[Any]) -> bool:
            return not remote.is_reachable(ref) or remote.is_silent(ref)

        return seems_crashed(instance) and not all(seems_crashed(each.ref) for each in self._services.find(key).instances)

    def _draw(
        self, key: ServiceKey[Any], drawbacks: Callable[[Instance], Drawbacks], is_excluded: Callable[[Instance], bool]
    ) -> Instance | None:
        """Draw a random one of the instances with the smallest drawbacks."""
        listed = self._services.find(key).instances
        if not listed:
            return None
        choice = self._runtime.env.rng.choice

        # The first draw usually fits. So the cost of a message does not grow with the number of instances.
        first = cast("Instance", choice(listed).ref)
        if not is_excluded(first) and not any(drawbacks(first)):
            return first

        instances = [cast("Instance", each.ref) for each in listed]
        ranked = [(each, drawbacks(each)) for each in instances if not is_excluded(each)]
        if not ranked:
            return None
        smallest = min(rank for _, rank in ranked)
        return choice([each for each, rank in ranked if rank == smallest])

    # --- How busy and how fast an instance is -------------------------------------------------------------------------

    def on_asked(self, instance: Instance) -> None:
        self._open_asks[instance] += 1

    def on_ask_ended(self, instance: Instance) -> None:
        self._open_asks[instance] -= 1
        if not self._open_asks[instance]:
            del self._open_asks[instance]

    def on_replied(self, instance: Instance, seconds: float) -> None:
        is_slow = seconds >= SLOW_REPLY
        if instance in self._reply_times:
            self._reply_times[instance] = seconds if is_slow else 0.0
        elif is_slow:
            self._reply_times[instance] = seconds
            self._runtime.call_later(SLOW_MEMORY, partial(self._forget_reply, instance))

    def _forget_reply(self, instance: Instance) -> None:
        del self._reply_times[instance]

    def on_ask_failed(self, instance: Instance) -> None:
        """Count one more open ask for `FAILURE_PENALTY` seconds, and the failure as slower than any reply."""
        self.on_replied(instance, math.inf)
        self.on_asked(instance)
        self._runtime.call_later(FAILURE_PENALTY, partial(self.on_ask_ended, instance))


def has_room(instance: Instance) -> bool:
    """Whether the mailbox of a local instance has room, or the connection to a remote one is at most half full.

    The other half is for the other messages of this node, which a long backlog must not displace.
    """
    return instance.takes_messages() if isinstance(instance, LocalRef) else not instance.is_congested


def _waits_for_caller(instance: Instance) -> bool:
    """Whether an actor of this system could not reply, because it is the caller, or its handler waits for the caller."""
    if isinstance(instance, LocalRef):
        try:
            instance.refuse_circular_ask()
        except CircularAskError:
            return True
    return False
