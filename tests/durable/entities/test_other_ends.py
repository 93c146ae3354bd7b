"""The errors of a caller whose node has another release, or cannot send it a state."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, Entity
from casty_trio.errors import InvalidCallError, ReplyNotSentError, RequestRefusedError
from casty_trio.settings import LinkSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate


class Document(Entity[str]):
    async def grow(self, size: int) -> None:
        self.state += "x" * size


class NewDocument(Entity[str], name="Document"):
    async def grow(self, size: int, letter: str = "x") -> None: ...


@asynccontextmanager
async def node_and_client(sim: Simulation, **options: Any) -> AsyncIterator[tuple[ClusteredActorSystem, ClusterClient]]:
    store = MemoryStore()
    async with ClusteredActorSystem("office", "old", env=sim.env("old"), store=store, insecure=True) as node:
        node.serve(Document)
        await node.wait_for(1)
        async with ClusterClient(system_name="office", store=store, env=sim.env("new"), **options) as client:
            yield node, client


def test_old_node_that_lacks_a_parameter_of_an_entity_is_named_and_the_caller_is_not_blamed() -> None:
    async def scenario(sim: Simulation) -> None:
        async with node_and_client(sim) as (_, client):
            document: Any = client.entity(NewDocument, "a")
            with pytest.raises(RequestRefusedError, match=r"^old-\d+ .* has no parameter 'letter'"):
                await document.grow(1, letter="x")
            with pytest.raises(InvalidCallError, match="wrong argument"):
                await document.grow("one", letter="x")

    simulate(scenario, seed=1)


def control_class(*, is_new: bool) -> Any:
    async def old(self: Any, requests: int) -> None: ...
    async def new(self: Any, requests: int, refused: int = 0) -> None: ...

    return type("Control", (Actor,), {"report": new if is_new else old, "__module__": __name__})


@pytest.mark.parametrize("kind", ["singleton", "sharded"])
def test_old_node_that_lacks_a_parameter_of_an_actor_is_named(kind: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node_and_client(sim) as (node, client):
            ref = node.spawn(getattr(Behaviors, kind)(control_class(is_new=False)))
            if kind == "singleton":
                node.client_receptionist().register_service(ref)
            await anyio.sleep(5)
            ids = ["a"] if kind == "sharded" else []
            with pytest.raises(RequestRefusedError, match=r"^old-\d+ reports: .* update this node"):
                await client.proxy(control_class(is_new=True), *ids).report(1, refused=2)

    simulate(scenario, seed=1)


@pytest.mark.parametrize("limit", [4 * 2**20, 2**17], ids=["default", "smaller on the client"])
def test_find_of_a_client_names_a_state_that_is_too_large_and_continues(limit: int) -> None:
    sizes = {"agenda": 10_000, "book": limit - 1_000, "manual": limit, "report": 10}

    async def scenario(sim: Simulation) -> None:
        async with node_and_client(sim, settings=LinkSettings(max_message=limit)) as (node, client):
            for name, size in sizes.items():
                await node.entity(Document, name).grow(size)
            assert [name async for name, _ in node.find(Document)] == list(sizes)

            found = client.find(Document)
            assert [(await anext(found))[0] for _ in range(2)] == ["agenda", "book"]
            with pytest.raises(ReplyNotSentError, match="Document 'manual' is larger"):
                await anext(found)
            assert [name async for name, _ in found] == ["report"]

    simulate(scenario, seed=1)
