"""The requests for the lease of `KeepLease`, which decides which side of a split cluster continues."""

from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from casty_trio._base.error_text import describe_error
from casty_trio._base.failure_guards import catch_failures
from casty_trio._base.interfaces.lease import Lease
from casty_trio._base.validation import check_flag
from casty_trio._cluster.remote.node import Node

LEASE_TIMEOUT: Final = 3.0
"""Seconds after which the lease of `KeepLease` counts as refused if its server cannot be reached.

It must not exceed `KeepLease.minority_delay`: a larger side without access to the lease has to stop before the smaller side
takes over. It must exceed the 2.5 seconds that a `Lease` needs if its first server is silent.
"""

LEASE_RETRY: Final = 0.5
"""Seconds from a failed request for this lease to the next one."""


async def probe_lease(node: Node, lease: Lease) -> None:
    """Test whether the lease's server can be reached, and log an error if not. This does not acquire the lease.

    So a wrong address or password is noticed at the start, and not only when a member fails.
    """
    text = (
        "the lease of KeepLease cannot be requested, so all nodes may stop when a member fails; "
        "check its address and account: %s"
    )
    with catch_failures(lambda error: node.cluster_log.error(text, describe_error(error))):
        with anyio.move_on_after(LEASE_TIMEOUT):
            await lease.release(str(node.runtime.uid))  # no effect: this uid has never had it
            return
        raise TimeoutError(f"no reply within {LEASE_TIMEOUT:g} s")


async def request_lease(node: Node, acquire: Callable[[], Awaitable[bool]], is_obsolete: Callable[[], bool]) -> str | None:
    """Request the lease until there is a result, the request is obsolete, or `LEASE_TIMEOUT` is over.

    Returns:
        None if the lease is granted, and otherwise the reason why not.
    """
    refusal = f"no reply within {LEASE_TIMEOUT:g} s"

    def on_failure(error: Exception) -> None:
        nonlocal refusal
        refusal = describe_error(error)
        text = "the lease that decides which side continues cannot be requested: %s"
        node.throttled_log.warning(("lease",), text, refusal)

    with anyio.move_on_after(LEASE_TIMEOUT):
        while not is_obsolete():  # another node of this side may get the lease meanwhile
            with catch_failures(on_failure):
                is_granted = await acquire()
                check_flag("the result of acquire()", is_granted)
                return None if is_granted else "refused"
            await anyio.sleep(LEASE_RETRY)
    return refusal
