"""Picks the things that need attention from the results of an `Inspector`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal

import msgspec

from casty_trio.monitoring.details import Activity, ClusterDetail, Top

STALLED_AFTER: Final = 1.0
"""Seconds for which a change or a load may wait for the store."""

FLOODED_FROM: Final = 100
"""Messages in one mailbox."""


class Problem(msgspec.Struct, frozen=True):
    """One thing that needs attention.

    Attributes:
        kind: the kind of the problem.
        subject: the entity, actor, store or member that has it.
        node: the nodes that report it; empty if it concerns a member or the whole cluster.
        text: a description.
        activity: the work of the entity or actor; None for other subjects.
    """

    kind: Literal["split", "store", "unreachable", "silent", "stuck", "flooded", "failing"]
    subject: str
    node: str
    text: str
    activity: Activity | None = None


def find_problems(cluster: ClusterDetail, top: Top) -> list[Problem]:
    """The problems of the store and of members come first, because they often cause those of entities."""
    return [*_of_store(cluster), *_of_members(cluster), *_of_actors(top)]


def _of_store(cluster: ClusterDetail) -> Iterator[Problem]:
    stores = {each.node: each.report.store for each in cluster.members if each.report and each.report.store}
    waits = {node: max(store.oldest_unstored, store.oldest_loading) for node, store in stores.items()}
    stalled = {node: store for node, store in stores.items() if not store.available or waits[node] >= STALLED_AFTER}
    if stalled:
        worst = max(stalled, key=waits.__getitem__)
        errors = [store.last_error for store in stalled.values() if not store.available]
        text = "is unavailable" if errors else "is slow"
        if waiting := sum(store.unstored + store.loading for store in stalled.values()):
            text += f"; {waiting} {'change or load waits' if waiting == 1 else 'changes and loads wait'}"
            text += f", the oldest for {waits[worst]:.1f} s"
        if error := next(filter(None, errors), ""):
            text += f": {error}"
        yield Problem("store", stalled[worst].name, ", ".join(stalled), text)


def _of_members(cluster: ClusterDetail) -> Iterator[Problem]:
    ids = {each.report.cluster_id for each in cluster.members if each.report and each.report.cluster_id}
    if len(ids) > 1:
        yield Problem("split", cluster.name, "", f"has {len(ids)} cluster ids")
    for member in cluster.members:
        if not member.is_reachable:
            yield Problem("unreachable", member.node, "", "does not answer heartbeats")
        elif member.node in cluster.silent:
            yield Problem("silent", member.node, "", "did not answer in time; its event loop may be blocked")


def _of_actors(top: Top) -> Iterator[Problem]:
    for each in top.stuck:
        text = f"has been in {each.message or 'its handler'} for {each.busy_for or 0:.0f} s"
        yield Problem("stuck", each.name, each.node, text + (f", at {each.place}" if each.place else ""), each)
    for each in top.queued:
        if each.queued >= FLOODED_FROM:
            text = f"has {each.queued:,} queued messages, and handles {each.rate:.1f} per second"
            yield Problem("flooded", each.name, each.node, text, each)
    for each in top.failing:
        text = "has failed once" if each.failures == 1 else f"has failed {each.failures:,} times"
        if last := each.last_failure:
            text += f": {last.error}" + (f", at {last.place}" if last.place else "")
        yield Problem("failing", each.name, each.node, text, each)
