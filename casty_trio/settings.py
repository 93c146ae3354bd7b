"""`Settings` and its sections, for nodes and clients."""

from casty_trio._base.settings import (
    AccessSettings,
    ActorSettings,
    ClientSettings,
    ClusterSettings,
    DetectorSettings,
    EntitySettings,
    LinkSettings,
    ReceptionistSettings,
    Settings,
    ShardingSettings,
    ShutdownSettings,
    SingletonSettings,
    TraceSettings,
    WorkflowSettings,
)

__all__ = [
    "AccessSettings",
    "ActorSettings",
    "ClientSettings",
    "ClusterSettings",
    "DetectorSettings",
    "EntitySettings",
    "LinkSettings",
    "ReceptionistSettings",
    "Settings",
    "ShardingSettings",
    "ShutdownSettings",
    "SingletonSettings",
    "TraceSettings",
    "WorkflowSettings",
]
