"""Asks that read a loaded durable entity, and an entity that is not durable, in turns: on their node, and from a client.

python -m tests.bench.programs.durable_reads
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, SqliteStore
from tests.bench.programs.counting import SYSTEM, Add, Get, Message, counter
from tests.bench.programs.measuring import ASKS, READ_TURNS, REMOTE_ASKS, Result, check, print_result
from tests.bench.programs.serving import server

HOST = "127.0.0.1"


def durable_counter(entity_id: str) -> Behavior[Message]:
    def on_command(ctx: ActorContext[Message], total: int, message: Message) -> int | Behavior[Message]:
        match message:
            case Add(amount):
                return total + amount
            case Get(reply_to):
                reply_to.tell(total)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


@asynccontextmanager
async def open_node(path: Path) -> AsyncGenerator[ClusteredActorSystem]:
    async with ClusteredActorSystem(SYSTEM, HOST, 0, "node-1", store=SqliteStore(path), insecure=True) as system:
        system.spawn(Behaviors.sharded(counter), "plain")
        system.spawn(Behaviors.sharded(durable_counter), "durable")
        await system.wait_for(1)
        yield system


async def read_in_turns(asker: ClusteredActorSystem | ClusterClient, place: str, count: int) -> Result:
    """Ask each of the two entities ``count`` times. Turns are short, so that changes of the load affect both alike."""
    refs: dict[str, ActorRef[Message]] = {kind: asker.entity_ref(kind, "a") for kind in ("plain", "durable")}
    seconds = dict.fromkeys(refs, 0.0)
    for ref in refs.values():
        ref.tell(Add(1))
    for turn in range(1 + READ_TURNS):  # the first turn is the warm-up
        for kind, ref in refs.items():
            start = time.perf_counter()
            totals: list[int] = [await asker.ask(ref, Get) for _ in range(count // READ_TURNS)]
            seconds[kind] += (time.perf_counter() - start) if turn else 0.0
            check(sum(totals), count // READ_TURNS)
    return {f"{place}_{kind}_per_s": count / spent for kind, spent in seconds.items()}


async def measure(folder: Path) -> Result:
    async with open_node(folder / "local.db") as system:
        result = await read_in_turns(system, "local", ASKS)
    with server("-m", "tests.bench.programs.durable_reads", str(folder / "remote.db")) as port:
        async with ClusterClient([(HOST, int(port))], SYSTEM) as client:
            return result | await read_in_turns(client, "client", REMOTE_ASKS)


async def serve(path: Path) -> None:
    """Run the node for the client, and print its port."""
    async with open_node(path) as system:
        print(system.address.port, flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    if len(sys.argv) > 1:
        trio.run(serve, Path(sys.argv[1]))
    else:
        with tempfile.TemporaryDirectory() as temporary:
            print_result(trio.run(measure, Path(temporary)))
