"""Lets the asks of an actor wait until the other members have its new subscriptions.

An actor often subscribes, and then asks for the current value. A change after that reply may be published by any node.
"""

from collections.abc import Awaitable, Callable

import anyio

from casty_trio._actors.runtime import ActorRuntime
from casty_trio._actors.service_nursery import ServiceNursery


class SubscriptionConfirmer:
    """Fills and empties `ActorRuntime.new_subscribers`. Subscriptions in quick succession share one round trip.

    Parameters:
        runtime: the actors of this node.
        nursery: runs the task that waits for the members.
        round_trip: returns when all reachable members have received the earlier frames of this node, or after a timeout.
    """

    def __init__(self, runtime: ActorRuntime, nursery: ServiceNursery, round_trip: Callable[[], Awaitable[None]]) -> None:
        self._waiting = runtime.new_subscribers
        self._nursery = nursery
        self._round_trip = round_trip
        self._next_round = anyio.Event()

    def add(self, actor: object) -> None:
        """Record that an actor has subscribed, after the subscription was sent."""
        if not self._waiting:
            self._nursery.start_soon(self._run, "new subscriptions")
        self._waiting[actor] = self._next_round

    async def _run(self) -> None:
        while self._waiting:
            confirmed = self._next_round
            self._next_round = anyio.Event()
            try:
                await self._round_trip()
            finally:
                for actor in [actor for actor, event in self._waiting.items() if event is confirmed]:
                    del self._waiting[actor]
                confirmed.set()
