"""Runs of agents in workflows: tools, sync callbacks, histories, and the size of the journal."""

import ast
import sqlite3
import threading
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import anyio
import pytest
from pydantic_ai import (
    Agent,
    FunctionToolset,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    RunContext,
    SystemPromptPart,
    TextPart,
    UserPromptPart,
)
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.toolsets import DynamicToolset

import casty_trio
from casty_trio import ClusteredActorSystem, Entity, Rate, Workflow, current_workflow
from casty_trio.errors import WorkflowPausedError
from casty_trio.pydantic_ai import CastyDurability
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.event_loops import only_on_asyncio
from tests.pydantic_ai.scripts import Script, Turn, calls, replayed_result, start

virtual_time = pytest.mark.usefixtures("autojump_clock")


@virtual_time
@pytest.mark.anyio
async def test_tools_run_side_by_side(entity_system: TestSystem) -> None:
    has_started = {"flight": anyio.Event(), "hotel": anyio.Event()}

    async def flight() -> None:
        has_started["flight"].set()
        await has_started["hotel"].wait()

    async def hotel() -> None:
        has_started["hotel"].set()
        await has_started["flight"].wait()

    script = Script(calls("flight", "hotel"), "booked")
    agent = Agent(script.model, name="trips", tools=[flight, hotel], capabilities=[CastyDurability(tools={"attempts": 1})])
    assert await replayed_result(entity_system, await start(entity_system, agent)) == "booked"


class Account(Entity[int]):
    async def deposit(self, amount: int) -> int:
        self.state += amount
        return self.state


@virtual_time
async def test_repeated_tool_changes_an_entity_once(entity_system: TestSystem) -> None:
    async def refund(amount: int) -> int:
        balance = await current_workflow().entity(Account, "ann", idempotency_key=current_workflow().call_id).deposit(amount)
        if current_workflow().attempt == 1:
            raise ConnectionError
        return balance

    entity_system.serve(Account)
    script = Script(calls("refund", amount=30), "done")
    agent = Agent(script.model, name="support", tools=[refund], capabilities=[CastyDurability()])
    await replayed_result(entity_system, await start(entity_system, agent))
    assert await entity_system.entity(Account, "ann").deposit(0) == 30


@pytest.mark.anyio
async def test_sync_callbacks_run_in_the_workflow_and_sync_tools_in_threads(entity_system: TestSystem) -> None:
    threads = dict[str, int]()
    agent = Agent(Script(calls("search"), "done").model, name="support", capabilities=[CastyDurability()])

    @agent.instructions
    def instructions() -> str:
        threads["instructions"] = threading.get_ident()
        return "be brief"

    @agent.tool_plain
    def search() -> None:
        threads["tool"] = threading.get_ident()

    assert await replayed_result(entity_system, await start(entity_system, agent)) == "done"
    assert threads["instructions"] == threading.get_ident() != threads["tool"]


@virtual_time
async def test_rate_spaces_the_requests(entity_system: TestSystem) -> None:
    async def search() -> None: ...

    script = Script(calls("search"), calls("search"), "done")
    durability = CastyDurability[object](requests={"rate": Rate(1, per=60)})
    await start(entity_system, Agent(script.model, name="support", tools=[search], capabilities=[durability]))
    await entity_system.advance(90)
    assert len(script.requests) == 2


@only_on_asyncio
@pytest.mark.anyio
async def test_agent_outside_a_workflow_is_an_ordinary_one() -> None:
    agent = Agent(Script("done").model, name="support", capabilities=[CastyDurability(drafts=True)])
    assert (await agent.run("help")).output == "done"


@virtual_time
@only_on_asyncio
@pytest.mark.anyio
async def test_usage_of_an_agent_in_a_tool_survives_a_replay(entity_system: TestSystem) -> None:
    expert = Agent(Script("advice").model, name="expert", capabilities=[CastyDurability()])
    agent = Agent(Script(calls("consult"), "done").model, name="support", capabilities=[CastyDurability()])

    @agent.tool
    async def consult(ctx: RunContext[object]) -> str:
        return (await expert.run("?", usage=ctx.usage)).output

    async def body() -> str:
        return f"{(await agent.run('help')).usage.requests} requests"

    assert await replayed_result(entity_system, await start(entity_system, body)) == "3 requests"


@virtual_time
async def test_tool_that_changes_its_deps_gets_a_warning(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent(Script(calls("note"), "done").model, name="notes", deps_type=list[str], capabilities=[CastyDurability()])

    @agent.tool
    async def note(ctx: RunContext[list[str]]) -> None:
        ctx.deps.append("a fact")

    async def body() -> str:
        return (await agent.run("help", deps=[])).output

    await start(entity_system, body)
    assert "deps has changed during the tool note" in caplog.text


@virtual_time
async def test_toolset_of_one_run_pauses_before_its_tool_runs(
    entity_system: TestSystem, actor_failures: ActorFailures
) -> None:
    """pydantic-ai would call it in ``run``, so each replay would repeat it."""
    actor_failures.allow(WorkflowPausedError)
    agent = Agent(Script(calls("refund"), "done").model, name="support", capabilities=[CastyDurability()])

    async def refund() -> None:
        pytest.fail("the tool has run")

    async def body() -> str:
        return (await agent.run("help", toolsets=[FunctionToolset([refund], id="extra")])).output

    with pytest.raises(WorkflowPausedError, match="FunctionToolset"):
        await (await start(entity_system, body)).result()


@virtual_time
async def test_runs_with_other_deps_keep_their_results_in_another_order(entity_system: TestSystem) -> None:
    agent = Agent(Script("one", "two").model, name="reports", deps_type=str, capabilities=[CastyDurability()])
    tenants, seen = ["ann", "bob"], list[str]()

    async def body() -> str:
        results = await current_workflow().gather(*(agent.run("report", deps=each) for each in tenants))
        seen.append(results[tenants.index("ann")].output)
        return seen[-1]

    workflow = await start(entity_system, body)
    [first] = seen  # either run may have reached the model first
    tenants.reverse()
    assert await replayed_result(entity_system, workflow) == first


@virtual_time
@pytest.mark.parametrize("is_durable", [True, False], ids=["in a workflow", "outside"])
@only_on_asyncio
@pytest.mark.anyio
async def test_history_comes_between_the_system_prompt_and_the_question(entity_system: TestSystem, is_durable: bool) -> None:
    async def history(_: RunContext[object]) -> Sequence[ModelMessage]:
        return [ModelRequest([SystemPromptPart("old"), UserPromptPart("hi")]), ModelResponse([TextPart("hello")])]

    script = Script("done")
    agent = Agent(script.model, name="chat", system_prompt="new", capabilities=[CastyDurability(history=history)])
    await (start(entity_system, agent) if is_durable else agent.run("help"))
    parts = [getattr(part, "content", None) for message in script.requests[0] for part in message.parts]
    assert parts == ["new", "hi", "hello", "help"]


@virtual_time
async def test_agent_in_a_tool_that_is_no_step_has_steps_of_its_own(entity_system: TestSystem) -> None:
    advice = Script("advice")
    expert = Agent(advice.model, name="expert", capabilities=[CastyDurability()])
    agent = Agent(Script(calls("consult"), "done").model, name="support", capabilities=[CastyDurability()])

    @agent.tool_plain(durable=False)
    async def consult() -> str:
        return (await expert.run("?")).output

    assert await replayed_result(entity_system, await start(entity_system, agent)) == "done"
    assert len(advice.requests) == 1


class Conversation(Workflow[int, bytes]):
    def __init__(self, agent: Agent[object, str]) -> None:
        self.agent = agent

    async def run(self, turns: int) -> bytes:
        messages = list[ModelMessage]()
        for turn in range(turns):
            messages = (await self.agent.run(f"And order {turn}?", message_history=messages)).all_messages()
        return ModelMessagesTypeAdapter.dump_json(messages, exclude_none=True)


@pytest.mark.timeout(600)
async def test_conversation_of_200_turns_stores_at_most_three_times_its_size(tmp_path: Path) -> None:
    """Each turn lists a toolset whose definitions are much larger than the turn."""

    async def look_up() -> str:
        return "shipped"

    tools = FunctionToolset[object]()
    tools.add_function(look_up, description="Finds an order. " * 500)
    ten_turns: list[Turn] = [calls("look_up"), *["It was shipped on Monday."] * 10]
    script = Script(*ten_turns * 20)
    toolset = DynamicToolset[object](lambda _: tools, id="orders")
    agent = Agent(script.model, name="support", toolsets=[toolset], capabilities=[CastyDurability()])
    async with ClusteredActorSystem("chat", store=str(tmp_path / "store.db")) as system:
        system.serve(Conversation, agent)
        await system.workflow(Conversation, "c").start(200)
        conversation = await system.workflow(Conversation, "c").result()
    with closing(sqlite3.connect(tmp_path / "store.db")) as database:
        [(journal,)] = database.execute("SELECT sum(length(entries)) FROM casty_journal")
    assert journal <= 3 * len(conversation)


def test_adapter_uses_only_the_public_api_of_workflows() -> None:
    files = (Path(casty_trio.__file__).parent / "pydantic_ai").glob("*.py")
    imports = [node for file in files for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.ImportFrom)]
    modules = {node.module or "" for node in imports}
    own = {name for name in modules if name.startswith("casty_trio.") and not name.startswith("casty_trio.pydantic_ai")}
    assert own == {
        "casty_trio.cluster",
        "casty_trio.errors",
        "casty_trio.workflows",
        "casty_trio._base.public_modules",
        "casty_trio._base.validation",
        "casty_trio._base.event_loop.loop_thread",
    }
