"""Holds the tells of clients for paths that a starting node has not registered yet.

Clients keep their tells while the only node restarts, and send them as soon as it listens. Its program may still be
opening a database then, before it calls ``register_service``.
"""

from collections.abc import Callable
from typing import Final

import anyio

from casty_trio._base.error_text import escaped
from casty_trio._cluster.membership.service import ClusterService

REGISTRATION_TIME: Final = 30.0
"""Seconds for which a node holds tells. They start when its first client connects."""

MAX_HELD_BYTES: Final = 32 * 2**20
"""The limit for all tells that a node ever holds."""

MIN_HELD_SIZE: Final = 3_000
"""The bytes for which even a small tell counts. This limits their number, because all are delivered without a pause."""

POLL_INTERVAL: Final = 0.05


class HeldTells:
    """The tells that wait for a registration. Each is delivered when its path is registered, or else when the time is over.

    Parameters:
        cluster: the node.
        is_registered: returns whether any member has registered an actor under a key of the registry.
    """

    def __init__(self, cluster: ClusterService, is_registered: Callable[[str], object]) -> None:
        self._cluster = cluster
        self._is_registered = is_registered
        self._deliveries: dict[str, list[Callable[[], None]]] = {}
        self._bytes = 0
        self._deadline = 0.0

    def on_client_connected(self) -> None:
        self._deadline = self._deadline or self._cluster.runtime.clock() + REGISTRATION_TIME

    def hold(self, key: str, path: str, size: int, deliver: Callable[[], None]) -> bool:
        """Keep a tell of ``size`` bytes that has no recipient under ``key``. Returns False if a limit is reached."""
        if not self._may_wait() or self._bytes >= MAX_HELD_BYTES:
            return False

        node = self._cluster.node
        if not self._deliveries:
            node.nursery.start_soon(self._wait_for_registrations, "held tells of clients")
        if key not in self._deliveries:
            text = "tells of a client wait, because nothing is exposed at %s: a node has to call register_service"
            node.throttled_log.warning(("held tells",), text, escaped(path))
        self._deliveries.setdefault(key, []).append(deliver)
        self._bytes += max(size, MIN_HELD_SIZE)
        return True

    def release(self, key: str) -> None:
        """Deliver the tells for ``key``. Call this before you deliver a newer message, which would overtake them."""
        for deliver in self._deliveries.pop(key, ()):
            deliver()

    def _may_wait(self) -> bool:
        runtime = self._cluster.runtime
        return runtime.clock() < self._deadline and not runtime.is_shutting_down()

    async def _wait_for_registrations(self) -> None:
        try:
            while self._deliveries and self._may_wait():
                await anyio.sleep(POLL_INTERVAL)
                for key in [key for key in self._deliveries if self._is_registered(key)]:
                    self.release(key)
        finally:
            # The remaining tells find no recipient, and become dead letters.
            for key in list(self._deliveries):
                self.release(key)
