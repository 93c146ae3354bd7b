"""Typed actors for Trio, on one node or distributed over a cluster.

This module has the names that most programs use. The modules `events`, `errors`, `settings` and `stores` have
all names of their kind. `discovery`, `leases`, `tls`, `web` and `testing` are public, too. Everything else is
internal: `docs/develop/design.md` describes the folders and how they work together.
"""

from casty_trio import (
    discovery as discovery,
    errors as errors,
    events as events,
    leases as leases,
    settings as settings,
    stores as stores,
    tls as tls,
)
from casty_trio._actors.behaviors.allocation import (
    AllocationStrategy,
    ExplicitShards,
    LeastShards,
    RendezvousHash,
    ShardHost,
)
from casty_trio._actors.behaviors.behavior import Behaviors, SnapshotEvery
from casty_trio._actors.behaviors.projection import PersistedEvent
from casty_trio._actors.behaviors.receive_channel import MailboxReceiveChannel
from casty_trio._actors.mailbox.sides import MailboxSendChannel, open_mailbox
from casty_trio._base.env import Env
from casty_trio._base.interfaces.context import ActorContext, Behavior, Mailbox, Stash, System, Timers
from casty_trio._base.interfaces.events import (
    ActorStopped,
    ClusterState,
    EventStream,
    Lagged,
    Signal,
    Terminated,
    TopologySnapshot,
)
from casty_trio._base.interfaces.lease import Lease
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._base.interfaces.pubsub import ClientReceptionist, Delivery, PubSub, Topic
from casty_trio._base.interfaces.services import (
    Deregister,
    Find,
    Listing,
    ReceptionistMessage,
    Register,
    ServiceEntry,
    ServiceInstance,
    ServiceKey,
    Subscribe,
    Unsubscribe,
)
from casty_trio._base.interfaces.shared_data import (
    SharedCounter,
    SharedData,
    SharedFlag,
    SharedMap,
    SharedRegister,
    SharedSet,
)
from casty_trio._base.interfaces.workflow_handle import JobStarter, WorkflowHandle, WorkflowInfo
from casty_trio._base.public_modules import publish_classes as _publish_classes
from casty_trio._base.recurrence import Cron, Every
from casty_trio._base.refs.address import ActorAddress
from casty_trio._base.refs.entity import EntityInfo, Passivation, ShardEnvelope, daemon_id
from casty_trio._base.refs.ref import ActorRef, BroadcastRef, DaemonsRef
from casty_trio._base.restart_strategies import (
    AllForOneStrategy,
    Backoff,
    Directive,
    OneForOneStrategy,
    RestForOneStrategy,
    SupervisionStrategy,
)
from casty_trio._base.version import __version__ as __version__
from casty_trio._client.client import ClusterClient
from casty_trio._client.sync_client import SyncClient, SyncEntity, SyncWorkflowHandle
from casty_trio._cluster.membership.split_brain_strategies import (
    Decision,
    DownAll,
    DowningStrategy,
    KeepLease,
    KeepMajority,
    KeepOldest,
    Situation,
    StaticQuorum,
)
from casty_trio._durable.entities.context import EntityContext
from casty_trio._durable.entities.entity import Entity
from casty_trio._durable.entities.resources import resource
from casty_trio._node.monitoring.inspector import Inspector
from casty_trio._node.monitoring.metrics.reports import NodeReport
from casty_trio._node.system import ActorSystem, ClusteredActorSystem, shutdown_on_signals
from casty_trio._stores.postgres.store import PostgresStore
from casty_trio._stores.sqlite.store import MemoryStore, SqliteStore
from casty_trio._wire.serialization.custom_serializers import Serializer, as_converter
from casty_trio._wire.serialization.types.type_names import message
from casty_trio._workflows.context import WorkflowContext, current_workflow
from casty_trio._workflows.handles.queues import Queues
from casty_trio._workflows.handles.search import FoundWorkflows
from casty_trio._workflows.jobs.job import Job, job
from casty_trio._workflows.loop.saga import Saga
from casty_trio._workflows.queue_options import Queue
from casty_trio._workflows.schedules.access import Schedules
from casty_trio._workflows.steps.decorator import StepKeywords, step
from casty_trio._workflows.steps.middleware import StepAttempt, add_middleware
from casty_trio._workflows.steps.rate import Rate
from casty_trio._workflows.workflow import Workflow, WorkflowCancelled
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    ApplicationError,
    AskError,
    AskTimeoutError,
    AwaitedWorkflowCancelledError,
    CastyError,
    ConnectError,
    MailboxFullError,
    NodeDownedError,
    NonRetryableError,
    OutcomeUnknownError,
    RetryAfter,
    SettingsError,
    StepFailedError,
    UnknownActorError,
    UsageError,
)
from casty_trio.settings import Settings, ShardingSettings

__all__ = [
    "ActorAddress",
    "ActorContext",
    "ActorFailedError",
    "ActorRef",
    "ActorStopped",
    "ActorStoppedError",
    "ActorSystem",
    "AllForOneStrategy",
    "AllocationStrategy",
    "ApplicationError",
    "AskError",
    "AskTimeoutError",
    "AwaitedWorkflowCancelledError",
    "Backoff",
    "Behavior",
    "Behaviors",
    "BroadcastRef",
    "CastyError",
    "ClientReceptionist",
    "ClusterClient",
    "ClusterState",
    "ClusteredActorSystem",
    "ConnectError",
    "Cron",
    "DaemonsRef",
    "Decision",
    "Delivery",
    "Deregister",
    "Directive",
    "DownAll",
    "DowningStrategy",
    "Entity",
    "EntityContext",
    "EntityInfo",
    "Env",
    "EventStream",
    "Every",
    "ExplicitShards",
    "Find",
    "FoundWorkflows",
    "Inspector",
    "Job",
    "JobStarter",
    "KeepLease",
    "KeepMajority",
    "KeepOldest",
    "Lagged",
    "Lease",
    "LeastShards",
    "Listing",
    "Mailbox",
    "MailboxFullError",
    "MailboxReceiveChannel",
    "MailboxSendChannel",
    "Member",
    "MemberStatus",
    "MemoryStore",
    "NodeDownedError",
    "NodeReport",
    "NonRetryableError",
    "OneForOneStrategy",
    "OutcomeUnknownError",
    "Passivation",
    "PersistedEvent",
    "PostgresStore",
    "PubSub",
    "Queue",
    "Queues",
    "Rate",
    "ReceptionistMessage",
    "Register",
    "RendezvousHash",
    "RestForOneStrategy",
    "RetryAfter",
    "Saga",
    "Schedules",
    "Serializer",
    "ServiceEntry",
    "ServiceInstance",
    "ServiceKey",
    "Settings",
    "SettingsError",
    "ShardEnvelope",
    "ShardHost",
    "ShardingSettings",
    "SharedCounter",
    "SharedData",
    "SharedFlag",
    "SharedMap",
    "SharedRegister",
    "SharedSet",
    "Signal",
    "Situation",
    "SnapshotEvery",
    "SqliteStore",
    "Stash",
    "StaticQuorum",
    "StepAttempt",
    "StepFailedError",
    "StepKeywords",
    "Subscribe",
    "SupervisionStrategy",
    "SyncClient",
    "SyncEntity",
    "SyncWorkflowHandle",
    "System",
    "Terminated",
    "Timers",
    "Topic",
    "TopologySnapshot",
    "UnknownActorError",
    "Unsubscribe",
    "UsageError",
    "Workflow",
    "WorkflowCancelled",
    "WorkflowContext",
    "WorkflowHandle",
    "WorkflowInfo",
    "add_middleware",
    "as_converter",
    "current_workflow",
    "daemon_id",
    "job",
    "message",
    "open_mailbox",
    "resource",
    "shutdown_on_signals",
    "step",
]

_publish_classes(__name__)
