"""Holds the lease of a singleton: a second protection, besides the membership, against two running actors."""

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import anyio

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.deadlines import ScheduledCall
from casty_trio._base.error_text import describe_error
from casty_trio._base.event_loop import current_time
from casty_trio._base.failure_guards import catch_failures
from casty_trio._base.interfaces.lease import Lease, LeaseAcquired, LeaseFailed, LeaseLost
from casty_trio._base.validation import check_flag
from casty_trio._cluster.remote.node import Node

LEASE_MARGIN: Final = 2.0
"""Seconds that a singleton's actor has for stopping after its lease is lost."""


class LeaseHolder:
    """Acquires a lease, and renews it until `release`. It runs in one task.

    The lease counts as lost when the store refuses it, or when no renewal was confirmed for
    `SingletonSettings.lease_lost_after` seconds. This time starts when the last successful renewal was requested, and ends
    even if the program's functions do not return. No call takes longer than `SingletonSettings.lease_timeout`. A lost lease
    is still renewed, if possible, because the actor needs some time to stop.

    Parameters:
        node: has the settings, the deadlines and the log.
        nursery: runs the task.
        name: the name of the singleton.
        lease: the lease of the program.
        on_changed: called when the lease is acquired or lost, and when this object is `closed`.

    Attributes:
        closed: whether the lease was released, or its release took too long.
    """

    def __init__(self, node: Node, nursery: ServiceNursery, name: str, lease: Lease, on_changed: Callable[[], None]) -> None:
        self._node = node
        self._runtime = runtime = node.runtime
        self._name = name
        self._lease = lease
        self._on_changed = on_changed
        self._settings = runtime.all_settings.singletons
        # Each object has its own holder name: a call that was abandoned may take effect much later, and must not release the
        # lease of the next object.
        self._holder = f"{runtime.node_id}-{runtime.uid}-{runtime.next_incarnation()}"
        self._now = runtime.env.now  # it also counts while the machine is suspended, unlike the time of the scheduler
        self._held_until = -math.inf
        self._is_lost = False
        self._deadline = ScheduledCall(math.inf, self._close)  # of the lease, or of its release
        self.closed: bool = False
        self._released = anyio.Event()  # set by `release`
        nursery.start_soon(self._run, f"lease of {name}")

    @property
    def is_held(self) -> bool:
        """Whether this node certainly has the lease."""
        return self._now() < self._held_until

    def release(self) -> None:
        """Start to release the lease in the background. `closed` becomes True within ``lease_timeout``.

        A running renewal finishes first. If it were cancelled, it could still take effect after the release.
        """
        if not self._released.is_set():
            self._held_until = -math.inf
            self._set_deadline(current_time() + self._settings.lease_timeout, self._close)
            self._released.set()

    async def _run(self) -> None:
        try:
            while not self._released.is_set():
                await self._acquire()
                with anyio.move_on_after(self._settings.lease_interval):
                    await self._released.wait()
            await self._call("released", partial(self._lease.release, self._holder))
        finally:
            self._close()

    async def _acquire(self) -> None:
        """Acquire or renew the lease."""
        requested_at = self._now()
        granted = await self._call("acquired", partial(self._lease.acquire, self._holder))

        # The time counts from the request, because the lease may have been granted long before the reply arrived.
        until = requested_at + self._settings.lease_lost_after
        is_first = self._held_until == -math.inf
        left = until - self._now()
        if self._released.is_set() or self._is_lost or granted is None:
            return

        if not granted and is_first:
            self._report("acquired", "somebody else has it")
        elif not granted:
            self._lose("somebody else has it")
        elif not is_first and not self.is_held:  # after a suspend: somebody else may have had it meanwhile
            self._lose("it has expired")
        elif left > 0:
            self._held_until = until
            reason = f"it was not confirmed for {self._settings.lease_lost_after:g} s"
            self._set_deadline(current_time() + left, partial(self._lose, reason))
            if is_first:
                self._runtime.publish(LeaseAcquired, self._name, self._holder)
                self._on_changed()

    async def _call(self, done: str, function: Callable[[], Awaitable[object]]) -> bool | None:
        """Call `Lease.acquire` or `Lease.release`, and return its result as a bool; None after an error or a timeout.

        ``done`` names the operation in the log: "acquired" or "released".
        """
        with catch_failures(lambda error: self._report(done, f"it could not be {done}: {describe_error(error)}")):
            with anyio.move_on_after(self._settings.lease_timeout):
                result = await function()
                if done == "acquired":
                    check_flag("the result of acquire()", result)
                return bool(result)
            self._report(done, f"it was not {done} within {self._settings.lease_timeout:g} s")
        return None

    def _report(self, done: str, reason: str) -> None:
        self._node.throttled_log.warning(
            ("lease", self._name, done), "the lease of the singleton %r: %s", self._name, reason
        )
        self._runtime.publish(LeaseFailed, self._name, self._holder, reason)

    def _lose(self, reason: str) -> None:
        self._node.cluster_log.warning("the lease of the singleton %r is lost: %s", self._name, reason)
        self._runtime.publish(LeaseLost, self._name, self._holder, reason)
        self._held_until = -math.inf
        self._is_lost = True
        self._deadline.close()
        self._on_changed()

    def _close(self) -> None:
        if not self.closed:
            self.closed = True
            self._deadline.close()
            self._on_changed()

    def _set_deadline(self, deadline: float, call: Callable[[], None]) -> None:
        self._deadline.close()
        self._deadline = ScheduledCall(deadline, call)
        self._runtime.watch_deadline(self._deadline)
