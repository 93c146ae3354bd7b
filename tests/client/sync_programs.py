"""Programs that use a `SyncClient`, and then fork or exit. The arguments are the name of a function, and the store."""

import os
import sys
import threading
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import anyio

from casty_trio import ClusterClient, SyncClient
from casty_trio._cluster.membership.member_table import MemberTable
from casty_trio.errors import SystemClosedError
from casty_trio.stores import SqliteStore
from tests.client.sync_shop import Added, Cart, Greeting

NAME, STORE = sys.argv[1:]
client = SyncClient(system_name="shop", store=STORE)
cart = client.entity(Cart, NAME)


def in_child(function: Callable[[], object]) -> None:
    """Print the result of a function in a forked process, which then exits as usual: with `atexit` and finalizers."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns when a process with threads is forked
        child = os.fork()
    if not child:
        print(function(), flush=True)
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0


async def connections(cluster: ClusterClient) -> int:
    return cluster.statistics().connections


def calls_around_forks() -> None:
    def child() -> int:
        cart.call(Cart.add, "child")
        in_child(lambda: cart.call(Cart.add, "grandchild"))
        return cart.call(Cart.add, "child")

    cart.call(Cart.add, "parent")
    in_child(child)
    in_child(client.close)
    print(cart.call(Cart.add, "parent"), "with connection", client.run(connections))


def fork_beside_a_waiting_call() -> None:
    greeting = client.workflow(Greeting, NAME)
    greeting.start("hello")
    is_waiting = threading.Event()

    async def result(cluster: ClusterClient) -> str:
        is_waiting.set()
        return await cluster.workflow(Greeting, NAME).result()

    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.run, result)
        is_waiting.wait()
        in_child(lambda: greeting.send(Added("child")))
        print(waiting.result())


def fork_while_the_client_holds_a_lock() -> None:
    lock, is_locked = threading.Lock(), threading.Event()

    async def hold(cluster: ClusterClient) -> None:
        with lock:
            is_locked.set()
            time.sleep(0.3)  # noqa: ASYNC251 - as a slow import does

    threading.Thread(target=client.run, args=[hold]).start()
    is_locked.wait()
    in_child(lambda: "locked" if lock.locked() else "free")


def fork_while_the_client_reads_its_store() -> None:
    is_reading = threading.Event()

    class SlowStore(SqliteStore):
        def duplicate(self) -> SqliteStore:
            return self

        async def members(self, system: str) -> MemberTable:
            is_reading.set()
            await anyio.sleep(0.3)
            return await super().members(system)

    def child() -> tuple[bool, int]:
        files = [os.path.realpath(each) for each in Path("/dev/fd").iterdir()]
        return f"{STORE}-wal" in files, slow.entity(Cart, NAME).call(Cart.count)

    slow = SyncClient(system_name="shop", store=SlowStore(STORE))
    threading.Thread(target=slow.entity(Cart, NAME).call, args=[Cart.count]).start()
    is_reading.wait()
    in_child(child)


def iteration_around_a_fork() -> None:
    for item in "abc":
        cart.call(Cart.add, item)
    items = (event.item for _, event in client.history(cart, Added))
    next(items)
    in_child(lambda: list(items))
    print(list(items))


def exit_without_closing() -> None:
    async def wait(cluster: ClusterClient) -> None:
        is_waiting.set()
        try:
            await anyio.sleep_forever()
        finally:
            print("the client has ended", flush=True)

    def call() -> None:
        with suppress(SystemClosedError):
            client.run(wait)

    is_waiting = threading.Event()
    threading.Thread(target=call, daemon=True).start()
    is_waiting.wait()


if __name__ == "__main__":
    globals()[NAME]()
