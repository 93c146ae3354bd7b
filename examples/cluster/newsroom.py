"""Three nodes form a cluster, receive broadcasts, and leave together.

Usually each node runs on its own machine. Here they share a process, and communicate over loopback.
"""

import logging
import os
from dataclasses import dataclass

import anyio
from anyio.abc import TaskStatus

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem
from casty_trio.errors import BroadcastAskError
from casty_trio.events import MemberUp

Seeds = list[tuple[str, int]]


@dataclass(frozen=True)
class News:
    text: str


@dataclass(frozen=True)
class Read:
    reply_to: ActorRef[str]


def reader(node: str, news: tuple[str, ...] = ()) -> Behavior[News | Read]:
    def receive(ctx: ActorContext[News | Read], message: News | Read) -> Behavior[News | Read] | None:
        match message:
            case News(text):
                return reader(node, (*news, text))
            case Read(reply_to):
                reply_to.tell(f"{node} has read: {', '.join(news) or 'nothing'}")
        return None

    return Behaviors.receive(receive)


async def print_members(system: ClusteredActorSystem) -> None:
    """Print each member that becomes up, until all three are."""
    async with system.events(MemberUp) as events:
        up = 0
        async for event in events:
            if isinstance(event, MemberUp):
                print(f"{event.member.node_id} is up")
                up += 1
            if up == 3:
                return


async def send_news(system: ClusteredActorSystem) -> None:
    """Send broadcasts from the last node."""
    news = system.spawn(Behaviors.broadcasted(reader("n3")), "news")
    for text in ("it rains", "the trams are late"):
        news.tell(News(text))
    print(*sorted(await system.ask(news, Read)), sep="\n")

    local = system.spawn(Behaviors.broadcasted(reader("n3")), "local-news")  # only on this node
    local.tell(News("the lift is out of order"))
    try:
        await system.ask(local, Read)
    except BroadcastAskError as error:
        print(*error.replies.values(), sep="\n")
        print(f"Without a reply: {', '.join(sorted(member.node_id for member in error.missing))}")


async def node(number: int, seeds: Seeds, *, task_status: TaskStatus[Seeds]) -> None:
    name = f"n{number}"
    async with ClusteredActorSystem("newsroom", "127.0.0.1", 0, name, seed_nodes=seeds) as system:
        await system.wait_for(number)
        task_status.started([system.self_node.address])
        if name != "n3":
            system.spawn(Behaviors.broadcasted(reader(name)), "news")
        if name == "n1":
            await print_members(system)
        await system.wait_for(3)
        await system.barrier("all-are-there", 3)
        if name == "n3":
            await send_news(system)
        await system.barrier("done", 3)  # otherwise, a node might leave before it is asked
        print("A node leaves")


async def main() -> None:
    async with anyio.create_task_group() as tasks:
        seeds: Seeds = await tasks.start(node, 1, [])
        for number in (2, 3):
            await tasks.start(node, number, seeds)  # one after the other, so that the output is always the same


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.getLogger("casty_trio").setLevel(logging.ERROR)  # hides warnings about nodes that leave
    anyio.run(main, backend=loop)
