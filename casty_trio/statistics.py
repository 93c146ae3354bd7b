"""The counters and gauges that systems and clients report, for example through ``system.report()``.

Each value is a frozen copy from the moment of the call.
"""

from casty_trio._actors.behaviors.projection import ProjectionStatus
from casty_trio._actors.behaviors.receive_channel import MailboxStatistics
from casty_trio._actors.metrics.statistics import (
    AccessStatistics,
    DetectorStatistics,
    MembershipStatistics,
    PeerStatistics,
    RegionState,
)
from casty_trio._client.client import ClientStatistics
from casty_trio._node.monitoring.metrics.reports import (
    Histogram,
    MemberReport,
    MethodReport,
    NodeReport,
    QueueReport,
    StepReport,
    StoreReport,
    TypeReport,
    WorkflowReport,
)
from casty_trio._wire.transport.link import LinkStatistics

__all__ = [
    "AccessStatistics",
    "ClientStatistics",
    "DetectorStatistics",
    "Histogram",
    "LinkStatistics",
    "MailboxStatistics",
    "MemberReport",
    "MembershipStatistics",
    "MethodReport",
    "NodeReport",
    "PeerStatistics",
    "ProjectionStatus",
    "QueueReport",
    "RegionState",
    "StepReport",
    "StoreReport",
    "TypeReport",
    "WorkflowReport",
]
