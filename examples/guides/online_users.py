"""Online users on two nodes: each node adds its own users, and the users of a removed node disappear."""

import os
import tempfile
from pathlib import Path

import anyio

from casty_trio import Actor, ClusteredActorSystem, reentrant
from casty_trio.cluster import SharedSet
from casty_trio.events import MemberEvent, MemberRemoved, MemberUp


class OnlineUsers(Actor):
    """The online users of all nodes. Each node runs one such actor.

    There is a set for each start of a node. So a user who leaves one node is still online on another, and the users of a
    node can be removed together.
    """

    def __init__(self, system: ClusteredActorSystem) -> None:
        self._system = system
        self._by_node = system.data.map("online")
        self._here: set[str] = set()  # the users who are connected to this node
        self.ctx.start_soon(self._follow_members)

    async def connected(self, name: str) -> None:
        self._here.add(name)
        await self._shared().add(name)

    async def disconnected(self, name: str) -> None:
        self._here.remove(name)
        await self._shared().remove(name)

    async def everywhere(self) -> set[str]:
        members = {str(member.uid) for member in self._system.members}  # a store also has the sets of earlier starts
        return {name for uid, names in self._by_node.value.items() if uid in members for name in names}

    @reentrant
    async def wait_for(self, names: set[str]) -> None:
        async with self._by_node.changes() as changes:
            async for _ in changes:
                if await self.everywhere() == names:
                    return

    async def _follow_members(self) -> None:
        """Remove the users of other nodes that have gone, and add those of this node when it has joined again."""
        async with self._system.events(MemberEvent) as events:
            async for event in events:
                match event:
                    case MemberRemoved(member=member) if member.uid != self._system.self_node.uid:
                        await self._by_node.remove(str(member.uid))
                    case MemberUp(member=member) if member.uid == self._system.self_node.uid:
                        # The methods run beside this task, so the users can change during each await.
                        while missing := self._here - self._shared().value:
                            await self._shared().add(missing.pop())
                    case _:
                        pass

    def _shared(self) -> SharedSet[str]:
        """The shared set with the users of this node. A node that rejoins has a new uid, and so gets a new set."""
        return self._by_node.set(str(self._system.self_node.uid), item_type=str)


def node(name: str, database: Path) -> ClusteredActorSystem:
    return ClusteredActorSystem("chat", node_id=name, store=database)


async def chat(database: Path) -> None:
    async with node("node-1", database) as first:
        online = await first.start(OnlineUsers, first)
        async with node("node-2", database) as second:
            await second.wait_for(2)
            on_second = await second.start(OnlineUsers, second)
            await online.connected("ann")
            await on_second.connected("ann")
            await on_second.connected("bob")
            await online.wait_for({"ann", "bob"})
            print("online: ann, bob")
        await online.wait_for({"ann"})
        print("node-2 has left; online: ann")


async def restart(database: Path) -> None:
    async with node("node-1", database) as system:
        online = await system.start(OnlineUsers, system)
        await online.wait_for(set())
        print("all nodes have stopped, and node-1 has started again; nobody is online")


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        await chat(Path(folder, "chat.db"))
        await restart(Path(folder, "chat.db"))


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
