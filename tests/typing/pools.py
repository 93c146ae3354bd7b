"""A pool has the type of its worker's messages."""

from typing import assert_type

from casty_trio import ActorRef, ActorSystem, Behavior, Behaviors
from tests.typing.messages import Add


def pools(system: ActorSystem, worker: Behavior[Add]) -> None:
    pool = system.spawn(Behaviors.pool(worker, 4))
    assert_type(pool, ActorRef[Add])
    pool.tell(Add(1))

    pool.tell("text")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
