"""A sharded actor that appends numbers to files, and a client that tells it 100 numbers a second.

`serve` is a program for `casty-trio node`. The client gets its kind, a folder and the port of its contact as arguments. It
ends when the folder has a file ``stop``, and prints how many numbers it has told.
"""

import sys
import time
from functools import partial
from pathlib import Path

import trio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, SyncClient

DIARIES = 10
INTERVAL = 0.01


class Diary(Actor):
    async def add(self, folder: str, number: int) -> None:
        with Path(folder, self.ctx.id).open("a") as file:  # noqa: ASYNC230 - one short line
            file.write(f"{number}\n")


def serve(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(Diary))


async def tell(folder: Path, number: int, client: ClusterClient) -> None:
    client.tell(client.proxy(Diary, str(number % DIARIES)).add, str(folder), number)


async def run_async(folder: Path, port: int) -> int:
    count = 0
    async with ClusterClient([("127.0.0.1", port)], "s") as client:
        while not (folder / "stop").exists():
            await trio.sleep(INTERVAL)
            await tell(folder, count, client)
            count += 1
    return count


def run_sync(folder: Path, client: SyncClient) -> int:
    count = 0
    while not (folder / "stop").exists():
        time.sleep(INTERVAL)
        client.run(partial(tell, folder, count))
        count += 1
    return count


def main() -> None:
    kind, folder, port = sys.argv[1:]
    if kind == "async":
        print(trio.run(run_async, Path(folder), int(port)))
    else:  # as in most scripts, nobody closes the client
        print(run_sync(Path(folder), SyncClient([("127.0.0.1", int(port))], "s")))
