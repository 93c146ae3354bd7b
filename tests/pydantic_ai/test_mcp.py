"""A real MCP server in another process."""

import sys
from pathlib import Path
from typing import Any

import pytest
from pydantic_ai import Agent

from casty_trio import ClusteredActorSystem, Workflow
from casty_trio._base.event_loop.loop_thread import await_on_asyncio
from casty_trio.pydantic_ai import CastyDurability
from tests.helpers.event_loops import long_on_asyncio
from tests.pydantic_ai.scripts import Script, calls


class Refunds(Workflow[None, str]):
    def __init__(self, agent: Agent[object, str]) -> None:
        self.agent = agent

    async def run(self, _: None) -> str:
        return (await self.agent.run("refund both")).output


@pytest.fixture
def toolset(tmp_path: Path) -> Any:
    """It is created outside the event loop, as at the top of a module."""
    from fastmcp.client.transports import StdioTransport  # slow, so not for each test process
    from pydantic_ai.mcp import MCPToolset

    arguments = [str(Path(__file__).with_name("mcp_server.py")), str(tmp_path / "calls")]
    return MCPToolset(StdioTransport(sys.executable, arguments, log_file=tmp_path / "log"), id="orders", init_timeout=60)


@long_on_asyncio
@pytest.mark.anyio
async def test_parallel_calls_reach_a_server_in_another_process_once(tmp_path: Path, toolset: Any) -> None:
    script = Script([*calls("refund", order=1), *calls("refund", order=2)], "done")
    agent = Agent(script.model, name="support", toolsets=[toolset], capabilities=[CastyDurability(tools={"attempts": 1})])
    try:
        async with ClusteredActorSystem("shop", store=str(tmp_path / "store.db")) as system:
            system.serve(Refunds, agent)
            await system.workflow(Refunds, "r").start()
            assert await system.workflow(Refunds, "r").result() == "done"
    finally:
        await await_on_asyncio(toolset.client.transport.close)
    assert sorted((tmp_path / "calls").read_text().split()) == ["1", "2"]
    assert "order 2 is refunded" in str(script.requests[-1])
