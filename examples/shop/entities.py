"""The entities of the shop and their messages: carts, accounts and loyalty points. All processes import this module, so each
type has the same name in all of them.

The entities are durable: their state is in a store that the nodes share. So they keep it when they move to another node, and
after a crash.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, Passivation, ServiceKey, Settings, ShardEnvelope
from casty_trio.settings import ClusterSettings, ShardingSettings

SYSTEM = "shop"
ROLE = "back"
"""Nodes with this role host entities. The front node does not have it."""
NUM_SHARDS = 30
STATE = "state.db"
"""The store: a file, because all nodes run on this machine. Nodes on several machines use a `PostgresStore`."""
SETTINGS = replace(
    Settings.lan(), cluster=ClusterSettings(stable_after=1.0), sharding=ShardingSettings(rebalance_interval=0.5)
)
"""Shorter times than the defaults, with which a lost node is removed after about 10 seconds."""


@dataclass(frozen=True)
class AddItem:
    sku: str


@dataclass(frozen=True)
class ViewCart:
    reply_to: ActorRef[tuple[str, ...]]


@dataclass(frozen=True)
class Deposit:
    """The reply is the new balance."""

    amount: int
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class GetBalance:
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class AddPoints:
    amount: int


@dataclass(frozen=True)
class GetPoints:
    reply_to: ActorRef[int]


CartMessage = AddItem | ViewCart
AccountMessage = Deposit | GetBalance
LoyaltyMessage = AddPoints | GetPoints


OPEN_ACCOUNTS: ServiceKey[AccountMessage] = ServiceKey("open accounts")
"""Running accounts register here, so that other nodes can see them."""

Items = tuple[str, ...]


def cart(user: str) -> Behavior[CartMessage]:
    """A cart. Its state is a tuple of items."""

    def on_command(ctx: ActorContext[CartMessage], items: Items, message: CartMessage) -> Items | Behavior[CartMessage]:
        match message:
            case AddItem(sku):
                return (*items, sku)
            case ViewCart(reply_to):
                reply_to.tell(items)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=(), on_command=on_command)


def account(owner: str) -> Behavior[AccountMessage]:
    """An account. Its state is the balance."""

    def on_command(
        ctx: ActorContext[AccountMessage], balance: int, message: AccountMessage
    ) -> int | Behavior[AccountMessage]:
        match message:
            case Deposit(amount, reply_to):
                reply_to.tell(balance + amount)  # is sent after the new balance is stored
                return balance + amount
            case GetBalance(reply_to):
                reply_to.tell(balance)
                return Behaviors.same()

    return Behaviors.discoverable(Behaviors.durable_state(initial_state=0, on_command=on_command), key=OPEN_ACCOUNTS)


def loyalty(user: str) -> Behavior[LoyaltyMessage]:
    """The loyalty points of a user. The state is their number."""

    def on_command(
        ctx: ActorContext[LoyaltyMessage], points: int, message: LoyaltyMessage
    ) -> int | Behavior[LoyaltyMessage]:
        match message:
            case AddPoints(amount):
                return points + amount
            case GetPoints(reply_to):
                reply_to.tell(points)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


def loyalties(*, proxy: bool = False) -> Behavior[ShardEnvelope[LoyaltyMessage]]:
    """The sharded type. Its entities are passivated after a second without messages."""
    idle = Passivation(idle=1.0)
    return Behaviors.sharded(loyalty, num_shards=NUM_SHARDS, role=ROLE, proxy=proxy, passivation=idle)
