"""Typed actors for Trio, on one node or distributed over a cluster.

This module re-exports all public names. `docs/design.md` describes the folders and how they work together.
"""

import importlib as _importlib
import typing as _typing

from casty_trio.actors.system_shutdown import ShutdownHook as ShutdownHook, SignalScope as SignalScope
from casty_trio.cluster.downing import (
    Decision as Decision,
    DownAll as DownAll,
    DowningStrategy as DowningStrategy,
    KeepLease as KeepLease,
    KeepMajority as KeepMajority,
    KeepOldest as KeepOldest,
    Situation as Situation,
    StaticQuorum as StaticQuorum,
)
from casty_trio.env import Env as Env, RealEnv as RealEnv
from casty_trio.errors import (
    ActorFailedError as ActorFailedError,
    ActorStoppedError as ActorStoppedError,
    AskError as AskError,
    AskTimeoutError as AskTimeoutError,
    BarrierCountError as BarrierCountError,
    BroadcastAskError as BroadcastAskError,
    BroadcastAskTimeoutError as BroadcastAskTimeoutError,
    CastyError as CastyError,
    CircularAskError as CircularAskError,
    ConnectError as ConnectError,
    DeathPactError as DeathPactError,
    DecodeError as DecodeError,
    DiscoveryError as DiscoveryError,
    EncodeError as EncodeError,
    HandlerTimeoutError as HandlerTimeoutError,
    HandshakeError as HandshakeError,
    HandshakeTimeoutError as HandshakeTimeoutError,
    InsecureListenerError as InsecureListenerError,
    InvalidNameError as InvalidNameError,
    LinkClosedError as LinkClosedError,
    LinkError as LinkError,
    LinkFullError as LinkFullError,
    MailboxFullError as MailboxFullError,
    MessageTooLargeError as MessageTooLargeError,
    NameInUseError as NameInUseError,
    NodeDownedError as NodeDownedError,
    NodeGoneError as NodeGoneError,
    NotConnectedError as NotConnectedError,
    NotEnoughNodesError as NotEnoughNodesError,
    NotSupportedOnClientError as NotSupportedOnClientError,
    NotWatchableError as NotWatchableError,
    OutcomeUnknownError as OutcomeUnknownError,
    OverloadedError as OverloadedError,
    PoisonMessageError as PoisonMessageError,
    ProtocolError as ProtocolError,
    ReconnectTimeoutError as ReconnectTimeoutError,
    ReplyDecodeError as ReplyDecodeError,
    ReplyNotSentError as ReplyNotSentError,
    RequestRefusedError as RequestRefusedError,
    SelfAskError as SelfAskError,
    SettingsError as SettingsError,
    ShardCountError as ShardCountError,
    StaleOwnerError as StaleOwnerError,
    StashFullError as StashFullError,
    StateVersionError as StateVersionError,
    StoreLayoutError as StoreLayoutError,
    StoreUnavailableError as StoreUnavailableError,
    SystemClosedError as SystemClosedError,
    UnknownActorError as UnknownActorError,
    UnknownMessageTypeError as UnknownMessageTypeError,
    UnknownTypeNameError as UnknownTypeNameError,
    UnsupportedTypeError as UnsupportedTypeError,
    UsageError as UsageError,
    WaitTimeoutError as WaitTimeoutError,
)
from casty_trio.model.address import ActorAddress as ActorAddress
from casty_trio.model.allocation import (
    AllocationStrategy as AllocationStrategy,
    ExplicitShards as ExplicitShards,
    LeastShards as LeastShards,
    RendezvousHash as RendezvousHash,
    ShardHost as ShardHost,
)
from casty_trio.model.behavior import Behaviors as Behaviors, SnapshotEvery as SnapshotEvery
from casty_trio.model.context import (
    ActorContext as ActorContext,
    Behavior as Behavior,
    Mailbox as Mailbox,
    System as System,
)
from casty_trio.model.entity import (
    EntityInfo as EntityInfo,
    Passivation as Passivation,
    ShardEnvelope as ShardEnvelope,
    daemon_id as daemon_id,
)
from casty_trio.model.events import (
    ActorFailed as ActorFailed,
    ActorRestarted as ActorRestarted,
    ActorStarted as ActorStarted,
    ActorStopped as ActorStopped,
    ClientEvent as ClientEvent,
    ClusterClientEvent as ClusterClientEvent,
    ClusterClientUnreachable as ClusterClientUnreachable,
    ClusterClientUp as ClusterClientUp,
    ClusterEvent as ClusterEvent,
    ClusterState as ClusterState,
    Connected as Connected,
    ContactPointAdded as ContactPointAdded,
    ContactPointRemoved as ContactPointRemoved,
    ContactPoints as ContactPoints,
    DeadLetter as DeadLetter,
    Disconnected as Disconnected,
    Event as Event,
    HandOffAdvanced as HandOffAdvanced,
    HandOffFinished as HandOffFinished,
    HandOffStarted as HandOffStarted,
    Lagged as Lagged,
    LeaderChanged as LeaderChanged,
    LinkLost as LinkLost,
    LoopBlocked as LoopBlocked,
    MailboxHighWater as MailboxHighWater,
    MemberDowned as MemberDowned,
    MemberEvent as MemberEvent,
    MemberExited as MemberExited,
    MemberJoined as MemberJoined,
    MemberLeft as MemberLeft,
    MemberRemoved as MemberRemoved,
    MemberUp as MemberUp,
    MemberWeaklyUp as MemberWeaklyUp,
    MessageDropped as MessageDropped,
    NodeGone as NodeGone,
    ReachableMember as ReachableMember,
    RememberingFull as RememberingFull,
    ShardEvent as ShardEvent,
    ShardHomeChanged as ShardHomeChanged,
    ShutdownHookFailed as ShutdownHookFailed,
    Signal as Signal,
    SpyEvent as SpyEvent,
    StateRecovered as StateRecovered,
    StateRecoveryFailed as StateRecoveryFailed,
    StoreAvailable as StoreAvailable,
    StoreUnavailable as StoreUnavailable,
    TakeOverAdvanced as TakeOverAdvanced,
    Terminated as Terminated,
    TopologySnapshot as TopologySnapshot,
    UnhandledMessage as UnhandledMessage,
    UnreachableMember as UnreachableMember,
)
from casty_trio.model.lease import (
    Lease as Lease,
    LeaseAcquired as LeaseAcquired,
    LeaseEvent as LeaseEvent,
    LeaseFailed as LeaseFailed,
    LeaseLost as LeaseLost,
)
from casty_trio.model.member import Member as Member, MemberStatus as MemberStatus
from casty_trio.model.member_table import MemberChange as MemberChange, MemberRow as MemberRow, MemberTable as MemberTable
from casty_trio.model.projection import PersistedEvent as PersistedEvent, ProjectionStatus as ProjectionStatus
from casty_trio.model.pubsub import (
    ClientReceptionist as ClientReceptionist,
    Delivery as Delivery,
    PubSub as PubSub,
    Topic as Topic,
)
from casty_trio.model.ref import ActorRef as ActorRef, BroadcastRef as BroadcastRef, DaemonsRef as DaemonsRef
from casty_trio.model.restart_strategies import (
    AllForOneStrategy as AllForOneStrategy,
    Backoff as Backoff,
    Directive as Directive,
    OneForOneStrategy as OneForOneStrategy,
    RestForOneStrategy as RestForOneStrategy,
    SupervisionStrategy as SupervisionStrategy,
)
from casty_trio.model.services import (
    Deregister as Deregister,
    Find as Find,
    Listing as Listing,
    ReceptionistMessage as ReceptionistMessage,
    Register as Register,
    ServiceEntry as ServiceEntry,
    ServiceInstance as ServiceInstance,
    ServiceKey as ServiceKey,
    Subscribe as Subscribe,
    Unsubscribe as Unsubscribe,
)
from casty_trio.model.shared_data import (
    SharedCounter as SharedCounter,
    SharedData as SharedData,
    SharedFlag as SharedFlag,
    SharedMap as SharedMap,
    SharedRegister as SharedRegister,
    SharedSet as SharedSet,
)
from casty_trio.model.statistics import (
    AccessStatistics as AccessStatistics,
    DetectorStatistics as DetectorStatistics,
    MembershipStatistics as MembershipStatistics,
    PeerStatistics as PeerStatistics,
    RegionState as RegionState,
    ShardingStatistics as ShardingStatistics,
    StoreStatistics as StoreStatistics,
    SystemStatistics as SystemStatistics,
)
from casty_trio.persistence.postgres_store import PostgresStore as PostgresStore
from casty_trio.persistence.sqlite_store import MemoryStore as MemoryStore, SqliteStore as SqliteStore
from casty_trio.persistence.store import (
    CoveredEvent as CoveredEvent,
    Deletion as Deletion,
    DueMessage as DueMessage,
    StateClaim as StateClaim,
    StateCommit as StateCommit,
    StateStore as StateStore,
    StateSummary as StateSummary,
    StoredEvent as StoredEvent,
    StoredMessage as StoredMessage,
    StoredState as StoredState,
)
from casty_trio.serialization.codec import Serializer as Serializer, as_converter as as_converter
from casty_trio.serialization.type_names import message as message
from casty_trio.settings import (
    AccessSettings as AccessSettings,
    ActorSettings as ActorSettings,
    ClientSettings as ClientSettings,
    ClusterSettings as ClusterSettings,
    DetectorSettings as DetectorSettings,
    EntitySettings as EntitySettings,
    LinkSettings as LinkSettings,
    ReceptionistSettings as ReceptionistSettings,
    Settings as Settings,
    ShardingSettings as ShardingSettings,
    ShutdownSettings as ShutdownSettings,
    SingletonSettings as SingletonSettings,
)
from casty_trio.system import (
    ActorSystem as ActorSystem,
    ClusteredActorSystem as ClusteredActorSystem,
    shutdown_on_signals as shutdown_on_signals,
)

# These names are imported when a program first uses them, because programs with only a local system do not need them.
if _typing.TYPE_CHECKING:
    from casty_trio import discovery as discovery, leases as leases
    from casty_trio.client.client import ClientStatistics as ClientStatistics, ClusterClient as ClusterClient
else:
    __all__ = [name for name in globals() if name[0] != "_"] + ["ClientStatistics", "ClusterClient", "discovery", "leases"]

    def __dir__() -> list[str]:
        return list({*globals(), *__all__})

    def __getattr__(name: str) -> object:
        if name in ("discovery", "leases"):
            return _importlib.import_module(f"casty_trio.{name}")
        if name in ("ClientStatistics", "ClusterClient"):
            return getattr(_importlib.import_module("casty_trio.client.client"), name)
        raise AttributeError(f"module 'casty_trio' has no attribute {name!r}")
