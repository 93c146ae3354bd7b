"""Banned players of a game: an operator's tool adds one, and a restart of the whole cluster keeps them."""

import os
import tempfile
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import Actor, ClusterClient, ClusteredActorSystem, message
from casty_trio.cluster import SharedSet


@message("game.Ban")  # the same name in the nodes and in the tool
@dataclass(frozen=True)
class Ban:
    player: str
    reason: str


class Lobby(Actor):
    """Admits the players who are not banned. It reads the node's own copy of the set, so it never waits for the network."""

    def __init__(self, banned: SharedSet[Ban]) -> None:
        self._banned = banned

    async def enter(self, player: str) -> str:
        if any(each.player == player for each in self._banned.value):
            return f"{self.ctx.cluster.node_id} refuses {player}"
        return f"{self.ctx.cluster.node_id} admits {player}"


async def ban(database: Path) -> None:
    """The operator's tool, which bans a player. Usually it is a separate program."""
    async with ClusterClient(system_name="game", store=database) as client:
        await client.data.set("banned", Ban).add(Ban("eve", "spam"), write="majority")
        print("the tool has banned eve")


async def play(database: Path, *, first_time: bool) -> None:
    """Run three nodes. Usually each has its own process."""
    async with AsyncExitStack() as stack:
        systems = list[ClusteredActorSystem]()
        for number in (1, 2, 3):
            node = ClusteredActorSystem("game", node_id=f"node-{number}", store=database, messages=[Ban])
            systems.append(await stack.enter_async_context(node))
        await systems[0].wait_for(3)
        if first_time:
            await ban(database)

        banned = systems[2].data.set("banned", Ban)
        async with banned.changes() as changes:
            async for bans in changes:
                if bans:  # the ban has reached this node
                    break

        lobby = await systems[2].start(Lobby, banned)
        for player in ("ann", "eve"):
            print(await lobby.enter(player))


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        await play(Path(folder, "game.db"), first_time=True)
        print("all nodes have stopped, and start again")
        await play(Path(folder, "game.db"), first_time=False)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
