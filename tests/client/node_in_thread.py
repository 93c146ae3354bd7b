"""A node with real sockets in a thread of its own."""

import queue
import threading
from collections.abc import Callable
from typing import Any, TypeVar

import trio

from casty_trio import ClusteredActorSystem
from tests.sim.shop import NAME, open_shop

T = TypeVar("T")


class NodeInThread:
    """Node that runs in a thread with its own Trio event loop."""

    def __init__(self, port: int = 0, *, name: str = NAME, node_id: str = "node-1", **settings: Any) -> None:
        self._name, self._node_id, self._settings = name, node_id, settings
        self._started: queue.Queue[tuple[int, trio.lowlevel.TrioToken]] = queue.Queue()
        self._leave = trio.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run, port))
        self._thread.start()
        self.port, self._token = self._started.get(timeout=30)

    def call(self, function: Callable[[ClusteredActorSystem], T]) -> T:
        """Call a function with the node, in the event loop of the node. Must be called from another thread."""
        return trio.from_thread.run_sync(function, self.node, trio_token=self._token)

    def stop(self) -> None:
        """Let the node leave, and wait until its thread has ended."""
        self._token.run_sync_soon(self._leave.set)
        self._thread.join(30)
        assert not self._thread.is_alive()

    async def _run(self, port: int) -> None:
        async with ClusteredActorSystem(self._name, "127.0.0.1", port, self._node_id, **self._settings) as node:
            open_shop(node)
            self.node = node
            self._started.put((node.address.port or 0, trio.lowlevel.current_trio_token()))
            await self._leave.wait()
