"""Load from clients that ask entities all the time, and the outcomes of these asks."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import trio

from casty_trio import ActorRef, ClusterClient, ShardEnvelope

MessageFactory = Callable[[ActorRef[int]], ShardEnvelope[Any]]


class AskLoad:
    """Clients that ask entities all the time.

    Parameters:
        shard_type: the type of the entities.
        num_shards: the number of its shards.
        message: makes the message of an ask from its number, which must be the reply.
        pause: seconds between two asks of a client.

    Attributes:
        outcomes: the number of replies, and of failures by error.
    """

    def __init__(self, shard_type: str, num_shards: int, message: Callable[[int], MessageFactory], pause: float) -> None:
        self.outcomes: Counter[str] = Counter()
        self._shard_type, self._num_shards, self._message, self._pause = shard_type, num_shards, message, pause
        self._stopped = False

    async def run(self, client: ClusterClient) -> None:
        """Send asks until `stop` is called, then wait for the last replies."""
        async with client, trio.open_nursery() as asks:
            number = 0
            while not self._stopped:
                number += 1
                asks.start_soon(self._ask, client, number)
                await trio.sleep(self._pause)

    def stop(self) -> None:
        """Let the clients send no more asks."""
        self._stopped = True

    async def _ask(self, client: ClusterClient, number: int) -> None:
        entities: ActorRef[ShardEnvelope[Any]] = client.entity_ref(self._shard_type, num_shards=self._num_shards)
        try:
            reply: int = await client.ask(entities, self._message(number), timeout=30)
        except Exception as error:  # noqa: BLE001 - all failures are counted
            self.outcomes[f"{type(error).__name__}: {error}"] += 1
        else:
            self.outcomes["replied" if reply == number else "wrong"] += 1
