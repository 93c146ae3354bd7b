"""The messages of an agent are values like any other: steps and entities take and return them."""

from dataclasses import dataclass, field

import pytest
from pydantic_ai import Agent, BinaryContent, ModelMessage, ModelRequest, UserPromptPart
from pydantic_ai.capabilities import ProcessHistory

from casty_trio import Entity, current_workflow, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.pydantic_ai import CastyDurability
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.pydantic_ai.scripts import Script, calls, replayed_result, start

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def look_up() -> dict[str, int]:
    return {"order": 17}


def support(rule: str = "be kind") -> Agent[object, str]:
    model = Script(calls("look_up"), "done").model
    return Agent(
        model, name="support", instructions=rule, system_prompt=rule, tools=[look_up], capabilities=[CastyDurability()]
    )


class Archive:
    def __init__(self) -> None:
        self.saved: list[object] = []

    @step
    async def save(self, messages: list[ModelMessage]) -> list[ModelMessage]:
        self.saved.append(messages)
        return messages

    @step
    async def save_json(self, messages: bytes) -> None:
        self.saved.append(messages)


@dataclass
class Transcript:
    messages: list[ModelMessage] = field(default_factory=list[ModelMessage])


class Chat(Entity[Transcript]):
    async def add(self, messages: list[ModelMessage]) -> int:
        self.state.messages += messages
        return len(self.state.messages)


@pytest.mark.parametrize("size", [1, 20_000])
async def test_step_gets_the_messages_once_although_a_deploy_changes_the_instructions(
    entity_system: TestSystem, size: int
) -> None:
    archive = Archive()
    agent = support()
    originals = list[object]()

    async def body() -> str:
        result = await agent.run(["help", BinaryContent(b"\xff" * size, media_type="application/pdf")])
        originals.append(result.all_messages())
        return str(len(await archive.save(result.all_messages())))

    workflow = await start(entity_system, body)
    agent = support("be brief")
    assert await replayed_result(entity_system, workflow) == "4"
    assert archive.saved == originals[:1]


async def test_json_of_the_messages_is_the_same_in_a_replay(entity_system: TestSystem) -> None:
    archive = Archive()
    agent = support()

    async def body() -> str:
        result = await agent.run("help")
        await archive.save_json(result.new_messages_json())
        return result.output

    assert await replayed_result(entity_system, await start(entity_system, body)) == "done"
    assert len(archive.saved) == 1


async def test_hook_passes_the_messages_to_a_step(entity_system: TestSystem) -> None:
    archive = Archive()

    async def process(messages: list[ModelMessage]) -> list[ModelMessage]:
        return await archive.save(messages)

    agent = Agent(Script("done").model, name="support", capabilities=[ProcessHistory(process), CastyDurability()])
    assert await replayed_result(entity_system, await start(entity_system, agent)) == "done"
    assert len(archive.saved) == 1


async def test_entity_keeps_the_messages_in_its_state(entity_system: TestSystem) -> None:
    agent = support()

    async def body() -> str:
        result = await agent.run(["help", BinaryContent(b"\xff", media_type="image/png")])
        return str(await current_workflow().entity(Chat, "ann").add(result.new_messages()))

    entity_system.serve(Chat)
    assert await replayed_result(entity_system, await start(entity_system, body)) == "4"
    assert await entity_system.entity(Chat, "ann").add([]) == 4


async def test_replay_with_another_content_pauses(entity_system: TestSystem, actor_failures: ActorFailures) -> None:
    actor_failures.allow(WorkflowPausedError)
    question = "help"

    async def body() -> str:
        return str(await Archive().save([ModelRequest([UserPromptPart(question)])]))

    workflow = await start(entity_system, body)
    question = "hello"
    with pytest.raises(WorkflowPausedError, match="save"):
        await replayed_result(entity_system, workflow)
