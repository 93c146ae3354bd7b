"""The usual mistakes of a first program get errors that name the remedy."""

from pathlib import Path
from typing import Any

import pytest

from casty_trio import ClusterClient, Entity, Workflow, step
from casty_trio._cli.imports import import_object
from casty_trio.errors import ConnectError, UsageError, WorkflowPausedError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import only_on_trio

pytestmark = pytest.mark.anyio


@step
async def greet(name: str) -> str:
    return f"Hello, {name}"


class Greeting(Workflow[str, str]):
    async def run(self, name: str) -> str:
        call: Any = greet(name)
        call.close()  # otherwise Python warns, perhaps during another test
        text: str = call
        return text


class Visits(Entity[int]):
    pass


@only_on_trio
async def test_result_without_await_names_the_call() -> None:
    async with TestSystem() as node:
        node.serve(Greeting)
        greeting = node.workflow(Greeting, "ann")
        await greeting.start("Ann")
        with pytest.raises(WorkflowPausedError, match=r"greet\(\.\.\.\) was never awaited: await it"):
            await greeting.result()


@only_on_trio
@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ((Greeting, Visits), "call serve once for each"),
        (([Greeting, Visits],), "a subclass of Entity or Workflow"),
        ((greet,), "a subclass of Entity or Workflow"),
    ],
    ids=["two classes", "list", "step"],
)
async def test_serve_takes_one_class(arguments: Any, remedy: str) -> None:
    async with TestSystem() as node:
        with pytest.raises(UsageError, match=remedy):
            node.serve(*arguments)


@only_on_trio
async def test_client_before_the_first_node_says_to_start_one(tmp_path: Path) -> None:
    with pytest.raises(ConnectError, match="start a node, which creates it"):
        await ClusterClient(system_name="shop", store=tmp_path / "shop.db", connect_timeout=1).__aenter__()


class Release(Workflow[str, str]):
    async def run(self, version: str) -> str:
        _ = self.ctx.receive(str)
        return f"{version} is approved"


@only_on_trio
async def test_receive_without_await_pauses_the_workflow() -> None:
    async with TestSystem() as node:
        node.serve(Release)
        release = node.workflow(Release, "first")
        await release.start("1.0")
        with pytest.raises(WorkflowPausedError, match=r"self\.ctx\.receive\(\.\.\.\) was never awaited: await it"):
            await release.result()


@pytest.mark.parametrize("name", ["json", "orders.py:Checkout"])
def test_module_or_file_in_place_of_a_class_gets_an_example(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        import_object(name)
    assert "as in shop:Cart for Cart in shop.py" in capsys.readouterr().err
