"""Adds the cluster, the sharded types and the workflows to the `NodeReport` of a system."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from casty_trio._actors.metrics.report_builder import report_system
from casty_trio._actors.metrics.reports import MemberReport, NodeReport, TypeReport

if TYPE_CHECKING:
    from casty_trio._base.interfaces.events import ClusterState
    from casty_trio._cluster.sharding.region import Region
    from casty_trio._node.runtime.runtime import ClusterRuntime


def report_node(node: ClusterRuntime) -> NodeReport:
    """The report of a node of a cluster."""
    report = report_system(node.node.runtime)
    state = node.cluster.state

    types = {each.name: each for each in report.types}
    for region in node.sharding.spawned_regions:
        name = region.cell.meter.type.name
        types[name] = _add_region(types[name], region)
    for name, seconds in node.singletons.down_times().items():
        if name in types:  # else it is beyond the limit of names
            types[name] = replace(types[name], down_for=seconds)

    # A node that has left may have forgotten its cluster. Its own status would then be that of a new node.
    has_left = node.life_cycle.health == "left" and not state.cluster
    status = "removed" if has_left else str(node.cluster.self_node.status)
    report = replace(
        report,
        cluster_id=f"{state.cluster:x}" if state.cluster else "",
        status=status if node.node.runtime.running else "",
        members=_report_members(state),
        certificate_expires_at=node.node.connector.certificate_expires_at,
        types=tuple(types[name] for name in sorted(types)),
        clients=len({each.link.peer.uid for each in node.node.connections if each.peer is None}),
        topics=node.topics.count_local_topics(),
        followers=node.topics.followed.count_followers(),
    )
    return report if node.workflows is None else node.workflows.reports.add_to(report)


def _report_members(state: ClusterState) -> tuple[MemberReport, ...]:
    unreachable = {member.uid for member in state.unreachable}
    return tuple(
        MemberReport(
            node_id=member.node_id,
            address=f"{member.host}:{member.port}",
            status=str(member.status),
            roles=member.roles,
            reachable=member.uid not in unreachable,
            is_leader=state.leader is not None and state.leader.uid == member.uid,
        )
        for member in state.members
    )


def _add_region(report: TypeReport, region: Region) -> TypeReport:
    """Return a copy of ``report`` with the shard and routing counts of ``region`` added."""
    router = region.router
    remembering = region.entities.remembering
    coordinator = region.node.members.get(region.node.oldest_host(router.role))
    # Added and not set, because a node with very many types reports several of them together as `(other)`.
    return replace(
        report,
        num_shards=report.num_shards + router.num_shards,
        shards=report.shards + len(router.assignments.owned),
        homeless=report.homeless + router.assignments.routes.count(0),
        held=report.held + len(router.held),
        coordinator="" if coordinator is None else coordinator.node_id,
        forwarded=report.forwarded + router.sent,
        dropped=report.dropped + router.dropped,
        strays=report.strays + router.strays,
        unremembered=report.unremembered + (0 if remembering is None else remembering.unremembered),
    )
