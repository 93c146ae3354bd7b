"""Calls and tells over real sockets, on each event loop, with and without TLS."""

from pathlib import Path

import anyio
import pytest

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio._cli.node.event_loops import LOOPS
from casty_trio.tls import Config
from tests.wire.transport.authority import Authority

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("loop_name", LOOPS)]


class Notebook(Actor):
    def __init__(self) -> None:
        self.notes = []

    async def echo(self, data: bytes) -> bytes:
        return data

    async def write(self, note: int) -> None:
        self.notes.append(note)

    async def read(self) -> list[int]:
        return self.notes


@pytest.fixture(params=["plain", "secret", "certificates"])
def options(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[dict, dict]:
    """The options of the node, and those of its clients."""
    if request.param == "certificates":
        authority = Authority(tmp_path)
        node = authority.write("node", authority.issue("casty://shop/node/node-1"))
        client = authority.write("client", authority.issue("casty://shop/client/web", kind="client"))
        return {"tls": Config.from_paths(node, authority.cafile)}, {"tls": Config.from_paths(client, authority.cafile)}
    secret = {"secret": bytes(range(32))} if request.param == "secret" else {}
    return secret, secret


async def test_concurrent_calls_of_all_sizes_get_their_replies(options: tuple[dict, dict]) -> None:
    async def call(size: int) -> None:
        data = bytes([size % 251]) * size
        is_same[size] = await client.proxy(Notebook, str(size)).echo(data) == data

    sizes = [3**power for power in range(14)]
    is_same = {}
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "node-1", **options[0]) as node:
        node.spawn(Behaviors.sharded(Notebook))
        async with (
            ClusterClient([node.self_node.address], "shop", **options[1]) as client,
            anyio.create_task_group() as tasks,
        ):
            for size in sizes:
                tasks.start_soon(call, size)
    assert is_same == dict.fromkeys(sizes, True)


async def test_tells_just_before_the_goodbye_of_a_client_arrive(options: tuple[dict, dict]) -> None:
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "node-1", **options[0]) as node:
        node.spawn(Behaviors.sharded(Notebook))
        async with ClusterClient([node.self_node.address], "shop", **options[1]) as client:
            await client.proxy(Notebook, "a").write(0)
            for note in range(1, 500):
                client.tell(client.proxy(Notebook, "a").write, note)
        assert await node.proxy(Notebook, "a").read() == list(range(500))
