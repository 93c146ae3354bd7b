"""Protects the runs of a node that still works, but has lost the store, the other members, or both.

| The node reaches | Danger | Reaction |
| --- | --- | --- |
| workers of its types, but not their store | its runs keep their places forever | it downs itself after `STORE_PATIENCE` |
| neither the store nor a majority | its steps run beside those of the next owner | it interrupts them |
| the store, but no majority | its runs are blamed for a crash | `Worker` records that its loss is not a crash |

If all nodes lose the store, nothing happens. A failover of the database must not fail the jobs with ``attempts=1``.
"""

from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

from casty_trio._cluster.membership.service import ClusterService
from casty_trio._durable.engine.store_calls import StoreCalls
from casty_trio._workflows.worker.run.hosted_run import HostedRun

STORE_PATIENCE: Final = 20.0
"""Seconds for which other members report that this node has lost the store, before it gives up its runs.

Nodes notice the end of a failover at different times, because each has its own timeouts and back-offs."""


class LostContactGuard:
    """Gives up or interrupts ``runs``, the runs that this node has taken, when it cannot continue them safely."""

    def __init__(self, cluster: ClusterService, calls: StoreCalls, runs: Mapping[int, HostedRun]) -> None:
        self._cluster = cluster
        self._calls = calls
        self._runs = runs
        cluster.store.on_loss_reported.append(self._down_if_overdue)
        cluster.on_isolated.append(self._interrupt_steps)

    async def notify_owners(self, served: Collection[str]) -> None:
        """Notify the members that have lost the store, and own runs of a ``served`` type. Only then do they down themselves.

        Raises:
            StoreUnavailableError: this node does not reach the store either.
        """
        # The owner cannot tell by itself, because the reply to its last take may be lost. One run is enough, because it
        # would be blocked for as long as the loss lasts.
        for uid in sorted(self._cluster.store.stalled_members):
            owned = await self._calls.attempt("owned_kinds", partial(self._calls.store.runs.owned_kinds, uid))
            if not owned.isdisjoint(served):
                self._cluster.store.report_owned_runs(uid)

    def _down_if_overdue(self) -> None:
        # Only the removal of a member frees its runs. A node without runs stays, because it still forwards messages.
        # So does the only worker of its types, which nobody notifies: it would lose its results, and none would take over.
        store = self._cluster.store
        if store.loss.seconds >= STORE_PATIENCE and store.loss.owns_runs and store.has_lost_store(""):
            self._cluster.down([self._cluster.runtime.uid], "it has workflows, and only other members reach the store")

    def _interrupt_steps(self) -> None:
        # The runs stay in memory: if this node is still a member later, it commits the results that it has.
        if count := sum(run.attempts.interrupt_running() for run in self._runs.values()):
            text = "this node reaches neither the store nor a majority, so it interrupts its steps: %d"
            self._cluster.runtime.log.warning(text, count)
