"""Three nodes as tasks of one nursery, with a service and a client. One node is cancelled, and the client goes on.

A node is an `async with` block, so it starts and ends like any other task. Here the nodes share a process, but they
communicate over TCP, as they would on three machines.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass

import trio

from casty_trio import Actor, ActorAddress, Behaviors, Call, ClusterClient, ClusteredActorSystem, ServiceKey
from casty_trio.errors import AskError

SYSTEM = "library"


@dataclass(frozen=True)
class Counted:
    words: int
    node: str


class WordCounter(Actor):
    async def count(self, text: str) -> Counted:
        return Counted(len(text.split()), self.ctx.cluster.node_id)


COUNTERS: ServiceKey[Call[WordCounter]] = ServiceKey("counters")
"""Nodes and clients find each counter by this key, for as long as it lives."""


@dataclass(frozen=True)
class RunningNode:
    address: ActorAddress
    cancel_scope: trio.CancelScope


async def run_node(
    name: str, others: Sequence[RunningNode], *, task_status: trio.TaskStatus[RunningNode] = trio.TASK_STATUS_IGNORED
) -> None:
    """Run a node until it is cancelled. It counts as started when it has joined the others."""
    with trio.CancelScope() as cancel_scope:
        async with ClusteredActorSystem(SYSTEM, node_id=name, seed_nodes=[other.address for other in others]) as node:
            node.spawn(Behaviors.discoverable(WordCounter, key=COUNTERS), "counter")
            await node.wait_for(len(others) + 1)
            task_status.started(RunningNode(node.address, cancel_scope))
            await trio.sleep_forever()


async def start_cluster(nursery: trio.Nursery, *names: str) -> dict[str, RunningNode]:
    nodes: dict[str, RunningNode] = {}
    for name in names:
        nodes[name] = await nursery.start(run_node, name, list(nodes.values()))
    return nodes


async def wait_for_counters(client: ClusterClient, number: int) -> None:
    async with client.subscribe(COUNTERS) as listings:
        async for listing in listings:
            if len(listing.instances) == number:
                return


async def count_words(client: ClusterClient, text: str) -> Counted:
    """Call any counter until one replies. The caller limits the time with a cancel scope.

    A call by key goes on to another counter by itself, but only if it has not reached the first. A node may also end after
    it has handled a call, and before it replies. Counting is safe to do twice, so this function repeats such a call, too.
    """
    counter = client.proxy(WordCounter, COUNTERS, call_timeout=1)
    while True:
        try:
            return await counter.count(text)
        except AskError:
            await trio.sleep(0.1)


async def print_counts(client: ClusterClient, *texts: str) -> None:
    for text in texts:
        with trio.fail_after(30):
            counted = await count_words(client, text)
        print(f"{counted.words} words in {text!r}")


async def main() -> None:
    async with trio.open_nursery() as nursery:
        nodes = await start_cluster(nursery, "n1", "n2", "n3")
        async with ClusterClient([node.address for node in nodes.values()], SYSTEM) as client:
            await wait_for_counters(client, 3)
            await print_counts(client, "a node is a task", "tasks live in nurseries")

            print("Cancelling the node that replies")
            reply = await count_words(client, "who is there?")
            nodes[reply.node].cancel_scope.cancel()

            await print_counts(client, "the client goes on", "with another node")
        nursery.cancel_scope.cancel()  # the other two nodes
    print("All nodes have ended")


if __name__ == "__main__":
    logging.getLogger("casty_trio").setLevel("ERROR")  # hides the warnings about the cancelled node
    trio.run(main)
