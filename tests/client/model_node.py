"""A program for `casty-trio node`: a model that streams tokens, as a sharded actor and as a service."""

from collections.abc import AsyncIterator

import anyio

from casty_trio import Actor, Behavior, Behaviors, Call, ClusteredActorSystem, ServiceKey, reentrant

TOKENS_PER_SECOND = 2


class Model(Actor):
    def __init__(self, node: str) -> None:
        self._node = node

    @reentrant
    async def tokens(self, count: int) -> AsyncIterator[tuple[str, int]]:
        started_at = anyio.current_time()
        for number in range(count):
            yield self._node, number
            # A fixed schedule, so that the round trips of a busy machine do not make the stream longer.
            await anyio.sleep_until(started_at + (number + 1) / TOKENS_PER_SECOND)


MODELS: ServiceKey[Call[Model]] = ServiceKey("models")


def serve(system: ClusteredActorSystem) -> None:
    def model(entity_id: str) -> Behavior[Call[Model]]:
        return Behaviors.of(Model, system.node_id)

    system.spawn(Behaviors.sharded(model), "models")
    system.spawn(Behaviors.discoverable(model(""), key=MODELS))
