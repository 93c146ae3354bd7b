"""Sharded actors that own a resource, and a client that keeps calling them. As a program, it runs one of their nodes."""

import os
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from pathlib import Path
from random import Random

import anyio

from casty_trio import Actor, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem, Every, message, resource
from casty_trio.errors import AskError
from tests.cluster.membership.chaos.child import Child, emit

CALL_TIMEOUT = 10.0
DEVICES = 40
OPENED_TWICE = "opened twice"

Record = Callable[[str], None]
Lock = Callable[[str], AbstractContextManager[object]]


@message("tests.Device")  # the same name also in the program
class Device(Actor):
    def __init__(self, lock: Lock, record: Record) -> None:
        self._lock = lock
        self._record = record
        self.ctx.schedule("poll", Every(seconds=0.5), self._poll)

    @resource
    async def port(self) -> AsyncIterator[None]:
        with self._lock(self.ctx.id):
            yield
            await anyio.sleep(0.05)

    async def write(self, label: str) -> str:
        await anyio.sleep(0.02)
        self._record(label)
        return label

    async def _poll(self) -> None:
        await anyio.sleep(0.05)


def spawn_devices(system: ClusteredActorSystem, lock: Lock, record: Record) -> None:
    def device(name: str) -> Behavior[Call[Device]]:
        return Behaviors.of(Device, lock, record)

    system.spawn(Behaviors.sharded(device, num_shards=12), "devices")


class Callers:
    """Calls random devices with unique labels.

    Attributes:
        returned: the labels of the calls that have returned.
        failed: the errors of the others.
        longest: the duration of the longest call.
    """

    def __init__(self, client: ClusterClient, rng: Random) -> None:
        self.returned: list[str] = []
        self.failed: list[AskError] = []
        self.longest = 0.0
        self._client = client
        self._rng = rng
        self._is_stopping = False

    @asynccontextmanager
    async def running(self, name: str) -> AsyncGenerator[None]:
        """Call during the block. Its end waits for the open calls."""
        self._is_stopping = False
        async with anyio.create_task_group() as tasks:
            for caller in range(8):
                tasks.start_soon(self._keep_calling, f"{name} {caller}")
            yield
            self._is_stopping = True

    async def wait_for_results(self, count: int) -> None:
        expected = len(self.returned) + count
        with anyio.fail_after(90):
            while len(self.returned) < expected:  # noqa: ASYNC110 - several tasks bring it about
                await anyio.sleep(0.1)

    def check(self, records: list[str]) -> None:
        """Check that each returned call has run, none has run twice, and no resource was open twice."""
        counts = Counter(records)
        assert [label for label, count in counts.items() if count > 1 or label == OPENED_TWICE] == []
        assert [label for label in self.returned if label not in counts] == []

    async def _keep_calling(self, name: str) -> None:
        number = 0
        while not self._is_stopping:
            number += 1
            ref = self._client.entity_ref("devices", str(self._rng.randrange(DEVICES)))
            started = anyio.current_time()
            try:
                self.returned.append(
                    await self._client.proxy(Device, ref, call_timeout=CALL_TIMEOUT).write(f"{name} {number}")
                )
            except AskError as error:
                self.failed.append(error)
            self.longest = max(self.longest, anyio.current_time() - started)
            await anyio.sleep(0.05)


class DeviceNode(Child):
    """The resource of a device is a lock on a file in the folder that the option ``locks`` names."""

    def populate(self, system: ClusteredActorSystem) -> None:
        def record(label: str) -> None:
            emit("handled", label=label)

        @contextmanager
        def lock(name: str) -> Iterator[None]:
            with Path(self.options["locks"], name).open("w") as file:
                try:
                    os.lockf(file.fileno(), os.F_TLOCK, 0)
                except OSError:
                    record(OPENED_TWICE)
                yield

        spawn_devices(system, lock, record)


if __name__ == "__main__":
    DeviceNode.main()
