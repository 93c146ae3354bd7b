"""The entities of the shop: carts, loyalty points and accounts. All processes import this module.

Their state is in a store that the nodes share. So they keep it when they move to another node, and after a crash.

The account is a durable behaviour, because it is also a service, and starts again after a crash without a message
(`remember_entities`). An `Entity` has neither of these options.
"""

from dataclasses import dataclass, replace

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, Entity, Passivation, ServiceKey, Settings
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


class Cart(Entity[list[str]], num_shards=NUM_SHARDS, role=ROLE):
    async def add(self, item: str) -> None:
        self.state.append(item)

    async def items(self) -> list[str]:
        return self.state


class Loyalty(Entity[int], num_shards=NUM_SHARDS, role=ROLE, passivation=Passivation(idle=1.0)):
    """The loyalty points of a user. The entity is passivated after a second without calls."""

    async def earn(self, points: int) -> None:
        self.state += points

    async def points(self) -> int:
        return self.state


@dataclass(frozen=True)
class Deposit:
    """The reply is the new balance."""

    amount: int
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class GetBalance:
    reply_to: ActorRef[int]


AccountMessage = Deposit | GetBalance

OPEN_ACCOUNTS: ServiceKey[AccountMessage] = ServiceKey("open accounts")
"""Running accounts register here, so that other nodes can see them."""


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
