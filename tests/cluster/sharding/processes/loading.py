"""A node that spawns its type two seconds after its start, and leaves on SIGTERM."""

import sys
from dataclasses import dataclass
from functools import partial

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, shutdown_on_signals
from casty_trio._cli.node.event_loops import run_on

MODULE = "tests.cluster.sharding.processes.loading"
LOADING = 2.0


@dataclass(frozen=True)
class Echo:
    """Requests the number as the reply, after `delay` seconds."""

    number: int
    delay: float
    reply_to: ActorRef[int]


def echo(entity_id: str) -> Behavior[Echo]:
    """An entity that replies to `Echo`."""

    async def receive(ctx: ActorContext[Echo], message: Echo) -> None:
        await anyio.sleep(message.delay)
        message.reply_to.tell(message.number)

    return Behaviors.receive(receive)


async def main(node_id: str, port: int, seeds: list[tuple[str, int]]) -> None:
    """Run the node until the process receives a signal."""
    async with (
        ClusteredActorSystem("loading", "127.0.0.1", port, node_id, seed_nodes=seeds) as system,
        shutdown_on_signals(system),
    ):
        await anyio.sleep(LOADING)
        system.spawn(Behaviors.sharded(echo, num_shards=20), "echo")
        print("ready", flush=True)
        await anyio.sleep_forever()


if __name__ == "__main__":
    from tests.cluster.sharding.processes.loading import (
        main as imported,
    )  # names of message classes must not contain __main__

    loop, node_id, port, *seeds = sys.argv[1:]
    run_on(loop, partial(imported, node_id, int(port), [("127.0.0.1", int(seed)) for seed in seeds]))
