"""The web API of the chat example, with its fake model and without ports."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import count
from typing import Any

import anyio
import httpx2
import pytest
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from casty_trio.testing import TestSystem
from examples.chat.fake import create_app

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def loop_name() -> str:
    return "asyncio"  # as under uvicorn


class Services:
    """The fake, whose paths a test can break or block."""

    def __init__(self) -> None:
        self.app = create_app(seconds_per_word=0)
        self.broken = ""
        self.is_blocked = False
        self.has_blocked = anyio.Event()
        self.was_cancelled = anyio.Event()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self.is_blocked:
            self.has_blocked.set()
            try:
                await anyio.sleep_forever()
            finally:
                self.was_cancelled.set()
        await (Response(status_code=500) if scope["path"] == self.broken else self.app)(scope, receive, send)


@dataclass
class Chat:
    system: TestSystem
    http: httpx2.AsyncClient
    services: Services
    fake: httpx2.AsyncClient
    path: str
    request_ids: count[int] = field(default_factory=count)

    async def post(self, text: str, request_id: str = "") -> int:
        body = {"text": text, "request_id": request_id or str(next(self.request_ids))}
        return (await self.http.post(f"{self.path}/messages", json=body)).status_code

    async def say(self, text: str) -> Any:
        """Post a message, and return the last line after the turn has ended or waits."""
        assert await self.post(text) == 202
        return (await self.lines())[-1]

    async def lines(self) -> Any:
        await self.system.settle()
        return (await self.http.get(self.path)).json()["lines"]

    async def contents(self) -> list[str]:
        return [line["content"] for line in await self.lines()]

    async def decide(self, line: Any, approved: bool) -> int:
        return (
            await self.http.post(f"{self.path}/approvals/{line['call']['tool_call_id']}?approved={approved}")
        ).status_code

    async def account(self) -> Any:
        return (await self.http.get("/acme/chats")).json()

    async def calls(self, kind: str) -> Any:
        return (await self.fake.get("/calls")).json()[kind]

    def count_secrets(self) -> int:
        """How often the store contains the word "secret"."""
        return "".join(self.system._database.iterdump()).count(b"secret".hex().upper())


@pytest.fixture
async def chat(entity_system: TestSystem) -> AsyncIterator[Chat]:
    from openai import AsyncOpenAI  # here, because the import takes a second in each process that collects tests
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from examples.chat.agent import Conversation, Tenant, Turn, create_agent
    from examples.chat.app import app

    async def with_state(scope: Scope, receive: Receive, send: Send) -> None:
        await app({**scope, "state": {"system": entity_system}}, receive, send)

    services = Services()
    async with (
        httpx2.AsyncClient(transport=httpx2.ASGITransport(with_state), base_url="http://chat") as http,
        httpx2.AsyncClient(transport=httpx2.ASGITransport(services), base_url="http://fake") as fake,
        httpx2.AsyncClient(transport=httpx2.ASGITransport(services), base_url="http://fake/tools") as tools,
    ):
        entity_system.serve(Tenant)
        entity_system.serve(Conversation)
        client = AsyncOpenAI(base_url="http://fake/v1", api_key="-", max_retries=0, http_client=fake)
        model = OpenAIChatModel("fake", provider=OpenAIProvider(openai_client=client))
        entity_system.serve(Turn, create_agent(model, tools))
        yield Chat(entity_system, http, services, fake, "/acme/chats/" + (await http.post("/acme/chats?title=first")).json())


async def test_reply_is_stored_and_charged(chat: Chat) -> None:
    await chat.say("hello")
    assert await chat.contents() == ["hello", "You said: hello"]
    assert await chat.account() == {"spent": 10, "chats": {chat.path.rpartition("/")[2]: "first"}}


async def test_tenant_sees_only_its_own_chats(chat: Chat) -> None:
    await chat.say("hello")
    assert (await chat.http.get("/acm/chats")).json() == {"spent": 0, "chats": {}}
    assert (await chat.http.get(chat.path.replace("acme", "other"))).status_code == 404


async def test_drafts_have_the_number_of_their_turn(chat: Chat) -> None:
    from casty_trio.pydantic_ai import follow_drafts

    await chat.say("hello")
    async with follow_drafts(chat.system.pubsub, chat.path.replace("/chats", "")[1:]) as drafts:
        await chat.say("count to 3")
        while (draft := await anext(drafts)).text != "1 2 3":
            assert "1 2 3".startswith(draft.text)
        assert draft.run_id == "2"


async def test_model_gets_each_message_of_the_conversation_once(chat: Chat) -> None:
    await chat.decide(await chat.say("refund"), approved=False)
    await chat.lines()
    await chat.say("weather")
    assert [(each["role"], each.get("content")) for each in await chat.calls("messages")] == [
        ("user", "refund"),
        ("assistant", None),
        ("tool", "denied"),
        ("assistant", "The result is: denied."),
        ("user", "weather"),
        ("assistant", None),
        ("tool", "sunny, 21 °C"),
    ]


async def test_turn_stores_no_copy_of_earlier_turns(chat: Chat) -> None:
    await chat.say("a secret")
    await chat.system.advance(timedelta(minutes=2))  # the journal of this turn is deleted
    before = chat.count_secrets()
    await chat.say("refund")
    assert chat.count_secrets() == before


async def test_repeated_message_starts_one_turn(chat: Chat) -> None:
    assert [await chat.post("hello", "same") for _ in range(2)] == [202, 202]
    assert await chat.contents() == ["hello", "You said: hello"]


async def test_message_during_a_turn_is_refused(chat: Chat) -> None:
    await chat.say("refund")
    assert await chat.post("hello") == 409


async def test_model_gets_the_result_of_a_tool(chat: Chat) -> None:
    assert (await chat.say("weather"))["content"] == "The result is: sunny, 21 °C."
    assert (await chat.account())["spent"] == 20


async def test_refund_waits_for_its_approval_also_across_a_restart(chat: Chat) -> None:
    question = await chat.say("refund")
    await chat.system.restart_entities()
    assert (question["phase"], await chat.calls("refunds")) == ("approval", [])
    assert [await chat.decide(question, approved=True) for _ in range(2)] == [200, 409]
    assert (await chat.contents())[-1] == "The result is: refunded €19.90."
    assert len(await chat.calls("refunds")) == 1


async def test_calls_of_one_response_run_one_after_the_other(chat: Chat) -> None:
    assert await chat.decide(await chat.say("weather and refund"), approved=True) == 200
    assert [line["phase"] for line in await chat.lines()] == ["model", "tool", "model", "approval", "tool", "model", "idle"]


async def test_denied_tool_is_not_called(chat: Chat) -> None:
    await chat.decide(await chat.say("refund"), approved=False)
    assert ((await chat.contents())[-1], await chat.calls("refunds")) == ("The result is: denied.", [])


async def test_approval_after_a_day_is_refused_and_approves_no_later_call(chat: Chat) -> None:
    first = await chat.say("refund")
    await chat.system.advance(timedelta(days=1))
    assert (await chat.contents())[-1] == "The result is: approval timed out."
    await chat.say("refund")
    assert (await chat.decide(first, approved=True), await chat.calls("refunds")) == (409, [])


@pytest.mark.parametrize(("limit", "reason"), [("TOKEN_BUDGET", "over budget"), ("CALLS_PER_MINUTE", "rate limit")])
async def test_limit_of_the_tenant_ends_a_turn(chat: Chat, monkeypatch: pytest.MonkeyPatch, limit: str, reason: str) -> None:
    monkeypatch.setattr(f"examples.chat.agent.{limit}", 1)
    last = await chat.say("weather")
    assert (last["content"], last["phase"], await chat.calls("model")) == (reason, "idle", [["fake", "weather"]])


async def test_rate_limit_ends_after_a_minute(chat: Chat, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("examples.chat.agent.CALLS_PER_MINUTE", 1)
    await chat.say("one")
    await chat.system.advance(60)
    assert (await chat.say("two"))["content"] == "You said: two"


async def test_failing_model_ends_the_turn_without_a_charge(chat: Chat) -> None:
    chat.services.broken = "/v1/chat/completions"
    await chat.post("hello")
    await chat.system.advance(60)
    assert [(line["role"], line["phase"]) for line in await chat.lines()] == [("user", "model"), ("system", "idle")]
    assert (await chat.account())["spent"] == 0


async def test_model_learns_that_a_tool_has_failed(chat: Chat) -> None:
    chat.services.broken = "/tools/weather"
    await chat.post("weather")
    await chat.system.advance(60)
    assert (await chat.lines())[-1]["phase"] == "idle"
    assert "500" in (await chat.calls("model"))[-1][1]


async def test_deletion_cancels_the_model_and_leaves_no_text_in_the_store(chat: Chat) -> None:
    await chat.say("a secret")
    assert chat.count_secrets()
    chat.services.is_blocked = True
    await chat.post("more")
    await chat.services.has_blocked.wait()
    assert (await chat.http.delete(chat.path)).status_code == 200
    await chat.services.was_cancelled.wait()
    await chat.system.advance(timedelta(minutes=2))
    assert ((await chat.http.get(chat.path)).status_code, await chat.post("hello")) == (404, 404)
    assert await chat.account() == {"spent": 10, "chats": {}}
    assert not chat.count_secrets()


async def test_deletion_right_after_a_message_ends_the_turn(chat: Chat) -> None:
    from examples.chat.agent import Turn

    await chat.post("refund")
    await chat.http.delete(chat.path)
    await chat.system.advance(timedelta(minutes=2))
    assert [info async for _, info in chat.system.find(Turn)] == []
