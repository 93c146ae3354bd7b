"""A node with a streaming agent. Its model and its tool are at the port of the test's provider."""

import logging
import os
import signal
import sys

import anyio
from openai import AsyncOpenAI
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from casty_trio import ClusteredActorSystem, Workflow, current_workflow
from casty_trio.pydantic_ai import DRAFTS, CastyDurability
from casty_trio.settings import WorkflowSettings

SETTINGS = WorkflowSettings(stop_timeout=1)
"""A node that stops waits so long for its steps, which the test holds."""


class Research(Workflow[str, str]):
    def __init__(self, agent: Agent[None, str]) -> None:
        self.agent = agent

    async def run(self, prompt: str) -> str:
        return (await self.agent.run(prompt)).output


def new_agent(client: AsyncOpenAI) -> Agent[None, str]:
    async def search(step: str) -> str:
        return await client.post("/search", body={"agent": current_workflow().id, "step": step}, cast_to=str)

    model = OpenAIChatModel("fake", provider=OpenAIProvider(openai_client=client))
    return Agent(model, name="researcher", tools=[search], capabilities=[CastyDurability(drafts=True)])


async def serve(store: str, provider_port: str, members: str) -> None:
    """The API key tells the provider which node calls."""
    client = AsyncOpenAI(base_url=f"http://127.0.0.1:{provider_port}", api_key=str(os.getpid()), max_retries=0)
    agent = new_agent(client)
    with anyio.open_signal_receiver(signal.SIGTERM) as signals:
        async with client, ClusteredActorSystem("research", store=store, settings=SETTINGS) as system:
            system.client_receptionist().register_topic(DRAFTS, prefix=True)
            system.serve(Research, agent)
            await system.wait_for(int(members))
            os.write(1, str(system.address.port).encode())
            await anext(signals)


def main() -> None:
    store, provider_port, members, loop = sys.argv[1:]
    logging.basicConfig(level="WARNING", format="%(asctime)s %(process)d %(levelname)s %(message)s")
    anyio.run(serve, store, provider_port, members, backend=loop)
