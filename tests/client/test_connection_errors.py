"""The errors that explain why a client or its node has no cluster."""

from contextlib import suppress

import anyio
import pytest
from anyio.abc import ByteStream

from casty_trio._client.parts import ClientParts
from casty_trio.errors import AskTimeoutError, ConnectError
from casty_trio.settings import AccessSettings
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import PORT, GetAll, carts_of, entity_request, make_client, make_node, open_shop


async def skip_state(parts: ClientParts, *_: object) -> None:
    await anyio.sleep(0.5)
    parts.contact.on_state()


async def failing_discovery() -> list[tuple[str, int]]:
    raise OSError("private")


@pytest.mark.parametrize("may_inspect", [False, True])
@pytest.mark.parametrize("seeds", [[("private", PORT)], failing_discovery], ids=["seeds", "discovery"])
def test_only_a_permitted_client_reads_the_seeds(seeds: object, may_inspect: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """M3. The client is modified: it sends its ask although the node is in no cluster."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, seed_nodes=seeds, settings=AccessSettings(client_inspect=may_inspect)) as node:
            open_shop(node)
            async with make_client(sim) as client:
                with pytest.raises(AskTimeoutError, match="this node is in no cluster") as caught:
                    await client.ask(carts_of(client), entity_request("a", GetAll))
        assert ("private" in str(caught.value)) == may_inspect

    monkeypatch.setattr(ClientParts, "_wait_for_state", skip_state)
    simulate(scenario, 1)


def test_client_and_node_that_dial_a_web_server_advise_to_check_the_port() -> None:
    async def reply(stream: ByteStream) -> None:
        async with stream:
            with suppress(anyio.EndOfStream, anyio.BrokenResourceError):
                await stream.receive()
                await stream.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async def scenario(sim: Simulation) -> None:
        async with await sim.env("web").listen("web", 80) as server, anyio.create_task_group() as tasks:
            tasks.start_soon(server.serve, reply)
            with pytest.raises(ConnectError, match="check the port"):
                async with make_client(sim, contacts=[("web", 80)]):
                    pass

            async with make_node(sim, seed_nodes=[("web", 80)]) as node:
                with pytest.raises(AskTimeoutError, match="check the port"):
                    await node.ask(open_shop(node), entity_request("a", GetAll))
            tasks.cancel_scope.cancel()

    simulate(scenario, 1)
