"""The counters and gauges that systems and clients report, for example through ``system.report()``.

Each value is a frozen copy from the moment of the call.
"""

from casty_trio.client.client import ClientStatistics
from casty_trio.model.projection import ProjectionStatus
from casty_trio.model.statistics import (
    AccessStatistics,
    DetectorStatistics,
    MembershipStatistics,
    PeerStatistics,
    RegionState,
)
from casty_trio.monitoring.reports import (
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
from casty_trio.receive_channel import MailboxStatistics
from casty_trio.transport.link import LinkStatistics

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
