"""K10: a script blocks its event loop while its contact leaves, and then tells. The nodes run in another thread."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, tls
from casty_trio._base.refs.address import certificate_uri
from tests.helpers.real_processes import until
from tests.wire.transport.authority import Authority

pytestmark = pytest.mark.anyio

TELLS = 100


class Results(Actor):
    def __init__(self, numbers: list[int]) -> None:
        self._numbers = numbers

    async def add(self, number: int) -> None:
        self._numbers.append(number)


class TwoNodes:
    """The contact leaves when the test asks for it, and the other node stays."""

    def __init__(self, **options: Any) -> None:
        self.numbers: list[int] = []
        self.contact: Future[Any] = Future()
        self.should_leave = threading.Event()
        self.has_left = threading.Event()
        self._should_end = threading.Event()
        self._options = options

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(1) as thread:
            nodes = thread.submit(trio.run, self._run)
            try:
                yield
            finally:
                self.should_leave.set()
                self._should_end.set()
            nodes.result()

    async def _run(self) -> None:
        results = Behaviors.sharded(Behaviors.of(Results, self.numbers))
        async with ClusteredActorSystem("shop", **self._options) as staying:
            staying.spawn(results)
            async with ClusteredActorSystem("shop", seed_nodes=[staying.address], **self._options) as contact:
                contact.spawn(results)
                await contact.wait_for(2)
                self.contact.set_result(contact.address)
                await trio.to_thread.run_sync(self.should_leave.wait)
            self.has_left.set()
            await trio.to_thread.run_sync(self._should_end.wait)


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
async def test_tells_arrive_after_the_contact_has_left_a_blocked_client(has_tls: bool, tmp_path: Path) -> None:
    """K10."""
    authority = Authority(tmp_path)

    def config(role: str) -> tls.Config | None:
        certificate = authority.write(role, authority.issue(certificate_uri("shop", role), kind=role))
        return tls.Config.from_paths(certificate, cafile=authority.cafile) if has_tls else None

    nodes = TwoNodes(tls=config("node"))
    with nodes.running():
        async with ClusterClient([nodes.contact.result(30)], "shop", tls=config("client")) as client:
            nodes.should_leave.set()
            assert nodes.has_left.wait(30)  # this blocks the event loop of the client
            for number in range(TELLS):
                client.tell(client.proxy(Results, str(number % 10)).add, number)
        await until(lambda: len(nodes.numbers) >= TELLS)
    assert sorted(nodes.numbers) == list(range(TELLS))
