"""Looks for seed nodes at regular intervals, until the node leaves the cluster."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import anyio

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.error_text import describe_error
from casty_trio._base.event_loop import StopScope, current_time
from casty_trio._base.failure_guards import catch_failures
from casty_trio._cluster.membership.messages import Address
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._wire.discovery.lookups import Lookup, NodeDirectory, ask_once

FIRST_LOOKUP_INTERVAL: Final = 1.0
"""Seconds between two look-ups while this node is in no cluster."""

LOOKUP_INTERVAL: Final = 5.0
"""A member waits so many seconds, times the number of members, between two look-ups; at most `MAX_LOOKUP_INTERVAL`."""

MAX_LOOKUP_INTERVAL: Final = 30.0

LOOKUP_RETRY: Final = 2.0
"""The shortest delay after a look-up that has failed."""

LOOKUP_TIMEOUT: Final = 30.0
"""Seconds after which a call of the discovery is cancelled."""

WITHDRAW_TIMEOUT: Final = 4.0
"""Seconds after which a node that leaves gives up its removal from a `NodeDirectory`. Less than the limits of a shutdown."""


class SeedDiscovery:
    """Looks for seed nodes at regular intervals, and registers this node in the discovery if that is a `NodeDirectory`.

    Parameters:
        cluster: gets the seed nodes.
        find: the discovery of the program.
    """

    def __init__(self, cluster: ClusterService, find: Lookup) -> None:
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._find = find
        self._nursery = ServiceNursery(cluster.runtime.name)
        self._scope = StopScope()
        self._is_due = anyio.Event()
        cluster.on_seeds_needed = lambda: self._is_due.set()
        self._withdrawal = anyio.Lock()  # `leave` and the shutdown may call `withdraw` at the same time
        self._withdrawn = False  # whether it has made its only attempt

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Look for seed nodes until the node has left the cluster."""
        async with self._nursery.open():
            if isinstance(self._find, NodeDirectory):
                self._runtime.shutdown.add("actors", self.withdraw, None)
            self._nursery.start_soon(self._run, "discovery")
            yield

    async def _run(self) -> None:
        found: tuple[Address, ...] = ()
        with self._scope:
            while True:
                self._is_due = anyio.Event()
                errors: list[str] = []
                await self._try("this node could not enter itself in the discovery", self._announce, errors)
                seeds = await self._try("the lookup of the seeds failed", partial(ask_once, self._find), errors)

                if not (errors or seeds or self._cluster.members):
                    self._cluster.log.seeds_looked_up(f"{self._find!r} has found no node")
                else:
                    self._cluster.log.seeds_looked_up("; ".join(errors))

                if seeds is not None:
                    found = seeds
                if seeds is not None or not self._cluster.members:  # without a cluster, old seeds are better than none
                    self._cluster.set_seeds(found)

                await self._pause(LOOKUP_RETRY if errors else FIRST_LOOKUP_INTERVAL)

    async def _pause(self, minimum: float) -> None:
        """Sleep until the next look-up of seeds, for at least ``minimum`` seconds. Larger clusters wait longer.

        After ``minimum``, two events end the wait early: this node loses its membership, or it connects to a seed that is
        not a member.
        """
        members = len(self._cluster.members)
        interval = min(LOOKUP_INTERVAL * members, MAX_LOOKUP_INTERVAL)
        until = current_time() + interval
        await anyio.sleep(minimum)
        with anyio.CancelScope(deadline=until):
            # A new seed may be in another cluster, and is asked about that only directly after a look-up.
            await self._is_due.wait()

    async def withdraw(self) -> None:
        """Stop the look-ups, and deregister this node from its `NodeDirectory`. Called after the node has left."""
        self._scope.cancel()
        async with self._withdrawal:
            if isinstance(self._find, NodeDirectory) and not self._withdrawn:
                errors: list[str] = []
                withdraw = partial(self._find.withdraw, *self._cluster.self_node.address)
                await self._try(f"this node is still in {self._find!r}", withdraw, errors, WITHDRAW_TIMEOUT)
                self._withdrawn = True
                for error in errors:
                    self._cluster.node.cluster_log.warning("%s", error)

    async def _try[T](
        self, problem: str, call: Callable[[], Awaitable[T]], errors: list[str], timeout: float = LOOKUP_TIMEOUT
    ) -> T | None:
        """Await a call of the discovery, and return its result; None after a failure or a timeout.

        In that case, a message that starts with ``problem`` is appended to ``errors``.
        """
        with catch_failures(lambda error: errors.append(f"{problem}: {describe_error(error)}")):
            with anyio.move_on_after(timeout):
                return await call()
            errors.append(f"{problem}: no reply within {timeout:g} s")
        return None

    async def _announce(self) -> None:
        if isinstance(self._find, NodeDirectory):
            leader = self._cluster.state.leader
            leads = leader is not None and leader.uid == self._runtime.uid
            await self._find.announce(*self._cluster.self_node.address, leads=leads)
