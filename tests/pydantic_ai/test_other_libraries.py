"""The glue in examples/agent_libraries/, with the real libraries.

They take seconds to import, so only the tests import them, and the modules that use them.
"""

import json
import sqlite3
from contextlib import closing, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any

import httpx2
import pytest

from casty_trio import ClusteredActorSystem
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ScenarioSystem, TestSystem, check_workflow
from tests.helpers.run_program import run_program

STEPS = ["find 17", "find 18", "model 0", "model 1", "model 2", "refund 17", "refund 18"]
REPLY = "lost 17; lost 18; refunded 17; refunded 18"

CONTINUE = """
import asyncio, importlib, sys
from casty_trio import ClusteredActorSystem
from tests.pydantic_ai.guide import Shop

async def main():
    library, shop = importlib.import_module(sys.argv[1]), Shop()
    async with ClusteredActorSystem("shop", store="shop.db") as system:
        system.serve(library.guide.Support, library.build(shop))
        support = system.workflow(library.guide.Support, "1")
        for order in (17, 18):
            await support.send(library.guide.Decision(f"refund-{order}", True))
        print(await support.result(), shop.names)

asyncio.run(main())
"""


@pytest.fixture
def loop_name() -> str:
    """LangChain needs asyncio in steps."""
    return "asyncio"


@pytest.fixture(params=["openai_agents", "langgraph"])
def library(request: pytest.FixtureRequest) -> Any:
    return import_module(f"tests.pydantic_ai.with_{request.param}")


@pytest.fixture
def openai_agents() -> Any:
    return import_module("tests.pydantic_ai.with_openai_agents")


@pytest.fixture
def langgraph() -> Any:
    return import_module("tests.pydantic_ai.with_langgraph")


@pytest.fixture
def fakes() -> Any:
    return import_module("tests.pydantic_ai.guide")


@pytest.fixture
def shop(fakes: Any) -> Any:
    return fakes.Shop()


async def start(
    system: Any, library: Any, program: object, *, approve: tuple[int, ...] = (), question: str = "Where?"
) -> Any:
    system.serve(library.guide.Support, program)
    support = system.workflow(library.guide.Support, "1")
    await support.start(question)
    for order in approve:
        await support.send(library.guide.Decision(f"refund-{order}", True))
    return support


@pytest.mark.long
def test_agent_survives_each_crash_and_cancellation_in_each_order(library: Any, fakes: Any) -> None:
    async def scenario(system: ScenarioSystem) -> object:
        shop = fakes.Shop(turns=1)
        support = await start(system, library, library.build(shop))
        assert await support.result() == "lost 17; lost 18"
        return sorted(name for name, _ in set(shop.runs))  # only an interrupted step runs again, with its `call_id`

    # The SDK does not wait for the tools that it cancels, so the end of `run` interrupts their handlers.
    leaves_tasks = library.__name__.endswith("openai_agents")
    with pytest.warns(UserWarning, match="handler of CancelledError") if leaves_tasks else nullcontext():
        check_workflow(scenario, backend="asyncio", progress=False)


@pytest.mark.long
def test_branches_and_subgraphs_survive_each_crash_and_cancellation_in_each_order(langgraph: Any, fakes: Any) -> None:
    async def scenario(system: ScenarioSystem) -> object:
        shop = fakes.Shop()
        support = await start(system, langgraph, langgraph.build_branches(shop))
        assert await support.result() == "0 messages; lost 17; lost 18"
        return sorted(name for name, _ in set(shop.runs))

    check_workflow(scenario, backend="asyncio", progress=False)


@pytest.mark.anyio
async def test_replay_repeats_no_request_and_no_tool(entity_system: TestSystem, library: Any, shop: Any) -> None:
    support = await start(entity_system, library, library.build(shop))
    for order in (18, 17):
        await entity_system.settle()
        await entity_system.restart_entities()
        await support.send(library.guide.Decision(f"refund-{order}", True))
    assert (await support.result(), shop.names) == (REPLY, STEPS)


@pytest.mark.long
@pytest.mark.anyio
async def test_another_process_continues_the_agent(
    library: Any, shop: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ClusteredActorSystem("shop", store=str(tmp_path / "shop.db")) as system:
        support = await start(system, library, library.build(shop))
        while not any("Decision" in each for each in (await support.info()).waits_for):
            pass
    monkeypatch.setenv("PYTHONHASHSEED", "4711")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    (tmp_path / "program.py").write_text(CONTINUE, encoding="utf-8")
    assert run_program(tmp_path / "program.py", library.__name__) == f"{REPLY} {STEPS[4:]}\n"


@pytest.mark.anyio
async def test_rejected_tool_does_not_run(entity_system: TestSystem, library: Any, shop: Any) -> None:
    support = await start(entity_system, library, library.build(shop), approve=(18,))
    await support.send(library.guide.Decision("refund-17", False))
    assert "was not approved" in await support.result()
    assert shop.names == [name for name in STEPS if name != "refund 17"]


@pytest.mark.anyio
async def test_agent_that_waits_for_approval_can_be_cancelled(entity_system: TestSystem, library: Any, shop: Any) -> None:
    support = await start(entity_system, library, library.build(shop))
    await entity_system.settle()
    await support.cancel()
    await entity_system.settle()
    assert await support.status() == "cancelled"


@pytest.mark.anyio
async def test_failed_tool_is_retried(entity_system: TestSystem, library: Any, shop: Any) -> None:
    def fail_once(order: int) -> None:
        if order == 17 and shop.names.count("find 17") == 1:
            raise ConnectionError

    shop.before_lookup = fail_once
    support = await start(entity_system, library, library.build(shop), approve=(17, 18))
    assert (await support.result(), shop.names) == (REPLY, ["find 17", *STEPS])


@pytest.mark.anyio
async def test_tokens_are_counted(entity_system: TestSystem, library: Any, shop: Any) -> None:
    support = await start(entity_system, library, library.build(shop), approve=(17, 18))
    await support.result()
    assert (await support.info()).usage == {"input_tokens": 30, "output_tokens": 3}


@pytest.mark.anyio
async def test_journal_does_not_repeat_the_conversation(library: Any, shop: Any, tmp_path: Path) -> None:
    async with ClusteredActorSystem("shop", store=str(tmp_path / "shop.db")) as system:
        support = await start(system, library, library.build(shop), question="Where is my xylophone?")
        while not any("Decision" in each for each in (await support.info()).waits_for):
            pass
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        tables = [line.split('"')[1] for line in database.iterdump() for _ in range(line.count(b"xylophone".hex().upper()))]
    assert tables == ["casty_journal", "casty_run"]  # both have the argument


@pytest.mark.anyio
async def test_429_delays_the_request_as_the_provider_asks(
    entity_system: TestSystem, library: Any, fakes: Any, shop: Any
) -> None:
    limited = httpx2.Response(429, headers={"Retry-After": "3600"})
    async with fakes.openai_client(limited, httpx2.Response(200, json={"data": []})) as client:
        shop.before_request = client.models.list
        support = await start(entity_system, library, library.build(shop), approve=(17, 18))
        await entity_system.advance(3500)
        assert shop.names == ["model 0"]
        await entity_system.advance(200)
        assert await support.result() == REPLY


@pytest.mark.anyio
async def test_401_pauses_the_workflow_after_one_attempt(
    entity_system: TestSystem, actor_failures: Any, library: Any, fakes: Any, shop: Any
) -> None:
    actor_failures.allow(WorkflowPausedError)
    async with fakes.openai_client(httpx2.Response(401)) as client:
        shop.before_request = client.models.list
        support = await start(entity_system, library, library.build(shop))
        with pytest.raises(WorkflowPausedError, match="401"):
            await support.result()
    assert shop.names == ["model 0"]


@pytest.mark.anyio
@pytest.mark.parametrize("loop_name", ["trio", "asyncio"])
async def test_openai_gets_its_own_items_back_unchanged(
    entity_system: TestSystem, openai_agents: Any, fakes: Any, shop: Any
) -> None:
    items = [
        {"type": "reasoning", "id": "r", "summary": [], "encrypted_content": "secret", "new_field": 1},
        {"type": "function_call", "call_id": "c", "name": "find_order", "arguments": '{"order": 17}'},
    ]
    text = {"type": "message", "id": "m", "role": "assistant", "content": [{"type": "output_text", "text": "lost"}]}
    responses = [httpx2.Response(200, json={"id": "1", "output": output}) for output in (items, [text])]
    requests: list[httpx2.Request] = []
    async with fakes.openai_client(*responses, requests=requests) as client:
        model = import_module("agents").OpenAIResponsesModel("gpt-5", client)
        support = await start(entity_system, openai_agents, openai_agents.build(shop, model))
        assert await support.result() == "lost"
    assert json.loads(requests[1].content)["input"][1:3] == items


@pytest.mark.anyio
async def test_openai_agent_is_replayed_after_a_handoff_and_inside_a_tool(
    entity_system: TestSystem, openai_agents: Any, shop: Any
) -> None:
    support = await start(entity_system, openai_agents, openai_agents.build_team(shop))
    for order in (17, 18):
        await entity_system.settle()
        await entity_system.restart_entities()
        await support.send(openai_agents.guide.Decision(f"refund-{order}", True))
    assert (await support.result(), shop.names) == ("done", STEPS)


@pytest.mark.anyio
async def test_openai_model_is_told_an_application_error_of_a_tool(
    entity_system: TestSystem, openai_agents: Any, fakes: Any, shop: Any
) -> None:
    def refuse(order: int) -> None:
        raise fakes.UnknownOrderError(f"no order {order}")

    shop.before_lookup = refuse
    support = await start(entity_system, openai_agents, openai_agents.build(shop), approve=(17, 18))
    assert (await support.result()).startswith("Error: no order 17; Error: no order 18")


@pytest.mark.anyio
async def test_application_error_of_a_langgraph_tool_fails_the_workflow(
    entity_system: TestSystem, langgraph: Any, fakes: Any, shop: Any
) -> None:
    def refuse(order: int) -> None:
        raise fakes.UnknownOrderError(f"no order {order}")

    shop.before_lookup = refuse
    support = await start(entity_system, langgraph, langgraph.build(shop))
    with pytest.raises(fakes.UnknownOrderError):
        await support.result()


@pytest.mark.anyio
async def test_sync_edge_of_langgraph_pauses_the_workflow(
    entity_system: TestSystem, actor_failures: Any, langgraph: Any
) -> None:
    actor_failures.allow(WorkflowPausedError)
    support = await start(entity_system, langgraph, langgraph.build_with_sync_edge())
    with pytest.raises(WorkflowPausedError, match="run uses a thread"):
        await support.result()
