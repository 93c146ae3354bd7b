"""The entities and their messages.

All processes must import them from this module, because its name is part of the names of the message classes.
"""

from dataclasses import dataclass

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors

__all__ = ["NUM_SHARDS", "ROLE", "SHARD_TYPE", "Touch", "item"]

SHARD_TYPE = "item"
NUM_SHARDS = 100
ROLE = "host"


@dataclass(frozen=True)
class Touch:
    """Increments the count of the entity, and requests it."""

    reply_to: ActorRef[int]


def item(entity_id: str, count: int = 0) -> Behavior[Touch]:
    """An entity that counts its messages."""

    def receive(ctx: ActorContext[Touch], message: Touch) -> Behavior[Touch]:
        message.reply_to.tell(count + 1)
        return item(entity_id, count + 1)

    return Behaviors.receive(receive)
