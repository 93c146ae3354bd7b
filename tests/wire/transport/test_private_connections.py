"""Nodes, clients and commands encrypt their real connections with default settings, on each event loop (W3)."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio
import pytest
from anyio.abc import ByteStream

from casty_trio import Actor, Behaviors, Call, ClusterClient, ClusteredActorSystem, SyncClient
from casty_trio._base.env import RealEnv
from casty_trio._cli.commands import main
from casty_trio._cli.node.event_loops import LOOPS
from casty_trio.events import LinkLost
from tests.helpers.fault_proxy import fault_proxy

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("loop_name", LOOPS)]

HOST = "127.0.0.1"
WORD = "a private word"


class Diary(Actor):
    def __init__(self) -> None:
        self.entries = []

    async def write(self, entry: str) -> None:
        self.entries.append(entry)

    async def read(self) -> list[str]:
        return self.entries


@dataclass
class Tap(ByteStream):
    """A stream that records the bytes of both directions."""

    stream: ByteStream
    seen: bytearray

    @property
    def extra_attributes(self):
        return self.stream.extra_attributes

    async def send(self, item: bytes) -> None:
        self.seen += item
        await self.stream.send(item)

    async def receive(self, max_bytes: int = 65536) -> bytes:
        data = await self.stream.receive(max_bytes)
        self.seen += data
        return data

    async def send_eof(self) -> None:
        await self.stream.send_eof()

    async def aclose(self) -> None:
        await self.stream.aclose()


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> bytearray:
    """The bytes of all connections that this process opens."""
    seen, connect = bytearray(), RealEnv.connect

    async def connect_with_tap(env: RealEnv, host: str, port: int) -> Tap:
        return Tap(await connect(env, host, port), seen)

    monkeypatch.setattr(RealEnv, "connect", connect_with_tap)
    return seen


@pytest.mark.parametrize("has_store", [True, False])
async def test_only_a_cluster_without_a_secret_shows_its_messages(has_store: bool, seen: bytearray, tmp_path: Path) -> None:
    """W3."""
    store = str(tmp_path / "shop.db") if has_store else None
    node = partial(ClusteredActorSystem, "shop", HOST, 0, store=store)
    async with node(roles=["writes-diaries"]) as host:
        contact = HOST, host.address.port
        async with node(seed_nodes=[contact]) as other:
            for each in (host, other):
                each.spawn(Behaviors.sharded(Diary, role="writes-diaries"))
            await other.proxy(Diary, "ann").write(f"{WORD} of a node")

        async with ClusterClient([contact], "shop", store=store) as client:
            await client.proxy(Diary, "ann").write(f"{WORD} of a client")

        def write_synchronously() -> None:
            with SyncClient([contact], "shop", store=store) as client:
                client.proxy(Diary, "ann").call(Diary.write, f"{WORD} of a thread")

        await anyio.to_thread.run_sync(write_synchronously)
        for sender in ("node", "client", "thread"):
            assert (f"{WORD} of a {sender}".encode() in seen) != has_store

        seen.clear()
        where = ["--store", store] if has_store else ["--contact", f"{HOST}:{host.address.port}"]
        assert await anyio.to_thread.run_sync(main, ["members", "--system", "shop", *where]) == 0
        assert seen
        assert (b"writes-diaries" in seen) != has_store


async def test_encrypted_connection_that_is_reset_loses_no_tell() -> None:
    """W5."""
    node = partial(ClusteredActorSystem, "shop", HOST, 0, secret=bytes(range(32)), messages=[Call[Diary]])
    entries = [f"entry {number}" for number in range(3_000)]
    async with node() as host, fault_proxy(HOST, host.address.port) as proxy:
        ref = host.spawn(Behaviors.of(Diary))
        async with node(address_map=lambda _: (HOST, proxy.port)) as sender:
            diary = sender.proxy(Diary, sender.resolve(ref.address))
            await diary.read()
            async with sender.events(LinkLost) as lost_links:
                proxy.reset_after(50_000)
                for entry in entries:
                    sender.tell(diary.write, entry)
                await anext(aiter(lost_links))
            assert await diary.read() == entries
