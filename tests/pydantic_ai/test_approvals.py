"""Agents that wait for a human."""

from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic_ai import Agent, CallDeferred, DeferredToolRequests, DeferredToolResults, RunContext, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls

from casty_trio import ClusteredActorSystem, WorkflowHandle, current_workflow
from casty_trio.pydantic_ai import Answer, CastyDurability
from casty_trio.stores import MemoryStore
from casty_trio.testing import CrashingSystem, TestSystem, check_workflow
from tests.helpers.event_loops import long_on_asyncio
from tests.pydantic_ai.shop import DAY, Decision, Shop, Support, order_in

APPROVED = "found, refunded, mailed"
DENIED = "found, The tool call was denied., mailed"
ALL_EFFECTS = ["look_up 17", "refund 17", "mail 17"]
NO_REFUND = ["look_up 17", "mail 17"]

Form = Callable[[Shop], Agent[None, str]]


def new_agent(shop: Shop, *handlers: HandleDeferredToolCalls[None], refund: Tool[None] | None = None) -> Agent[None, str]:
    tools = [Tool[None](shop.look_up), refund or Tool[None](shop.refund, requires_approval=True), Tool[None](shop.mail)]
    return Agent(shop.model(), name="support", tools=tools, capabilities=[CastyDurability(), *handlers])


def with_token(shop: Shop) -> Agent[None, str]:
    return new_agent(shop, HandleDeferredToolCalls(shop.ask, timeout=timedelta(days=7)))


def with_receive(shop: Shop) -> Agent[None, str]:
    async def decide(_: RunContext[None], requests: DeferredToolRequests) -> DeferredToolResults:
        decision = await current_workflow().receive(Decision, timeout=7 * DAY, where={"order": order_in(requests)})
        return requests.build_results(approvals={"refund-call": decision is not None and decision.is_approved})

    return new_agent(shop, HandleDeferredToolCalls(decide))


def with_waiting_tool(shop: Shop) -> Agent[None, str]:
    async def refund(order: str) -> str:
        decision = await current_workflow().receive(Decision, timeout=7 * DAY, where={"order": order})
        if decision is None or not decision.is_approved:
            return "The tool call was denied."
        return await current_workflow().step("refund", lambda: shop.refund(order), replay_key=order, returns=str)

    return new_agent(shop, refund=Tool(refund, durable=False))


in_each_form = pytest.mark.parametrize("form", [with_token, with_receive, with_waiting_tool])


def answer(shop: Shop, order: str = "17", *, is_approved: bool = True) -> Answer | Decision:
    return shop.answer(order, is_approved=is_approved) if shop.questions else Decision(order, is_approved)


@asynccontextmanager
async def waiting(
    agent: Agent[None, str], store: MemoryStore | None = None, cls: type[Support] = Support
) -> AsyncGenerator[tuple[TestSystem, WorkflowHandle[str, str]]]:
    """Start a node, and the workflow unless the store has it."""
    async with TestSystem(store=store) as system:
        system.serve(cls, agent)
        ticket = system.workflow(cls, "ticket")
        await ticket.start("17")
        await system.settle()
        yield system, ticket


@long_on_asyncio
@pytest.mark.anyio
@in_each_form
async def test_agent_waits_for_days_and_through_a_restart(form: Form) -> None:
    shop = Shop()
    async with waiting(form(shop)) as (old, _):
        await old.advance(3 * DAY)
    async with waiting(form(shop), old.store) as (new, ticket):
        await new.advance(3 * DAY)
        assert shop.effects == ["look_up 17"]
        await ticket.send(answer(shop))
        assert await ticket.result() == APPROVED
    assert (shop.effects, shop.requests, len(shop.questions)) == (ALL_EFFECTS, 4, int(form is with_token))


async def test_wait_survives_the_restart_of_all_nodes_on_a_file(tmp_path: Path) -> None:
    shop = Shop()

    @asynccontextmanager
    async def two_nodes() -> AsyncGenerator[WorkflowHandle[str, str]]:
        store = tmp_path / "store.db"
        async with ClusteredActorSystem("shop", store=store) as first, ClusteredActorSystem("shop", store=store) as second:
            for node in (first, second):
                node.serve(Support, with_token(shop))
            yield second.workflow(Support, "ticket", call_timeout=60)

    async with two_nodes() as ticket:
        await ticket.start("17")
        while (await ticket.info()).waits_for[:1] != ("receive Answer",):  # noqa: ASYNC110 - no event announces it
            await anyio.sleep(0.05)
    async with two_nodes() as ticket:
        await ticket.send(shop.answer())
        assert await ticket.result() == APPROVED
    assert (shop.effects, shop.requests, len(shop.questions)) == (ALL_EFFECTS, 4, 1)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "form", [with_token, *(pytest.param(each, marks=pytest.mark.long) for each in (with_receive, with_waiting_tool))]
)
def test_waiting_agent_passes_check_workflow(form: Form) -> None:
    async def scenario(system: CrashingSystem) -> object:
        shop = Shop()
        system.serve(Support, form(shop))
        ticket = system.workflow(Support, "ticket")
        await ticket.start("17")
        await system.advance(DAY)
        assert set(shop.effects) == {"look_up 17"}
        await ticket.send(answer(shop))
        return await ticket.result(), set(shop.effects), len(set(shop.questions))  # a crash repeats the running step

    check_workflow(scenario, progress=False)


@in_each_form
async def test_denied_tool_does_not_run(form: Form) -> None:
    async with waiting(form(shop := Shop())) as (_, ticket):
        await ticket.send(answer(shop, is_approved=False))
        assert (await ticket.result(), shop.effects) == (DENIED, NO_REFUND)


@in_each_form
async def test_timeout_denies_the_call_also_if_no_node_ran_meanwhile(form: Form) -> None:
    async with waiting(form(shop := Shop())) as (old, _):
        await old.advance(6 * DAY)
    async with waiting(form(shop), old.store) as (new, ticket):
        await new.advance(DAY + 1)
        assert ("No answer arrived within 7 days" if form is with_token else DENIED) in await ticket.result()
    assert shop.effects == NO_REFUND


@in_each_form
async def test_cancellation_ends_the_wait_without_further_requests(form: Form) -> None:
    async with waiting(form(shop := Shop())) as (system, ticket):
        await ticket.cancel()
        await system.settle()
        assert (await ticket.status(), shop.effects, shop.requests) == ("cancelled", ["look_up 17"], 2)


async def test_cancellation_interrupts_the_approved_tool() -> None:
    shop, has_started = Shop(), anyio.Event()

    async def refund(order: str) -> None:
        has_started.set()
        await anyio.sleep_forever()

    agent = new_agent(shop, HandleDeferredToolCalls(shop.ask), refund=Tool(refund, requires_approval=True))
    async with waiting(agent) as (system, ticket):
        await ticket.send(shop.answer())
        await has_started.wait()
        await ticket.cancel()
        await system.settle()
        assert (await ticket.status(), shop.requests) == ("cancelled", 2)


class TwoOrders(Support):
    async def run(self, order: str) -> str:
        return " / ".join(each.output for each in await self.ctx.gather(self.agent.run(order), self.agent.run("18")))


@in_each_form
async def test_concurrent_runs_get_their_own_answers_in_reverse_order(form: Form) -> None:
    async with waiting(form(shop := Shop()), cls=TwoOrders) as (old, ticket):
        await ticket.send(answer(shop, "18"))
        await old.settle()
        assert shop.effects[2:] == ["refund 18", "mail 18"]
    async with waiting(form(shop), old.store, TwoOrders) as (_, ticket):
        await ticket.send(answer(shop, "17", is_approved=False))
        assert await ticket.result() == f"{DENIED} / {APPROVED}"
    assert shop.effects[2:] == ["refund 18", "mail 18", "mail 17"]


async def test_model_learns_the_reason_of_a_refusal() -> None:
    async with waiting(with_token(shop := Shop())) as (_, ticket):
        await ticket.send(Answer(shop.token(), refusal="Nobody is in charge."))
        assert "Nobody is in charge." in await ticket.result()
    assert shop.effects == NO_REFUND


async def test_duplicate_answer_does_not_approve_the_next_call() -> None:
    shop = Shop()
    tools = [Tool[None](shop.refund, requires_approval=True)]
    capabilities = [HandleDeferredToolCalls(shop.ask), CastyDurability[None]()]
    agent = Agent(shop.model(["refund", "refund"]), name="support", tools=tools, capabilities=capabilities)
    async with waiting(agent) as (system, ticket):
        first = shop.answer()
        await ticket.send(first)
        await ticket.send(first)
        await system.settle()
        await ticket.send(shop.answer(is_approved=False))
        assert (await ticket.result(), shop.effects) == ("refunded, The tool call was denied.", ["refund 17"])


async def test_answer_with_a_wrong_token_decides_nothing() -> None:
    async with waiting(with_token(shop := Shop())) as (_, ticket):
        await ticket.send(Answer("guessed", shop.answer().payload))
        await ticket.send(shop.answer(is_approved=False))
        assert await ticket.result() == DENIED


MALFORMED: list[Any] = [
    None,
    "yes",
    {"approved": True},
    {"approvals": {"refund-call": "yes"}},
    {"approvals": {"refund-call": {"kind": ["tool-approved"]}}},
    {"approvals": {"other-call": True}},
    {"approvals": {"refund-call": True, "other-call": True}},
    {"approvals": {"refund-call": True}, "answered_by": {"other-call": "Ann"}},
    {"calls": {"refund-call": "refunded"}},
    {"calls": {"refund-call": {"kind": []}}},
]


@pytest.mark.parametrize("handler_id", [None, "approvals"])
async def test_malformed_answers_are_logged_and_a_correct_one_still_counts(
    handler_id: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop()
    agent = new_agent(shop, HandleDeferredToolCalls(shop.ask, id=handler_id))
    async with waiting(agent) as (old, ticket):
        for payload in MALFORMED:
            await ticket.send(Answer(shop.token(), payload))
        await old.settle()
        assert (await ticket.status(), shop.effects) == ("running", ["look_up 17"])
    async with waiting(agent, old.store) as (_, ticket):
        await ticket.send(shop.answer())
        assert await ticket.result() == APPROVED
    assert (caplog.text.count("send a correct one with the same token"), len(shop.questions)) == (len(MALFORMED), 1)


async def test_malformed_answer_does_not_extend_the_timeout() -> None:
    async with waiting(with_token(shop := Shop())) as (system, ticket):
        await system.advance(6 * DAY)
        await ticket.send(Answer(shop.token(), "yes"))
        await system.advance(DAY + 1)
        assert (await ticket.status(), shop.effects) == ("completed", NO_REFUND)


async def test_answer_decides_all_calls_that_earlier_handlers_have_left() -> None:
    async def call_back(order: str) -> str:
        raise CallDeferred

    async def allow_mails(_: RunContext[None], requests: DeferredToolRequests) -> DeferredToolResults:
        return requests.build_results(approvals={"mail-call": True})

    shop = Shop()
    agent = Agent[None, str](
        shop.model(["refund mail call_back"]),
        name="support",
        tools=[Tool(shop.refund, requires_approval=True), Tool(shop.mail, requires_approval=True), Tool(call_back)],
        capabilities=[HandleDeferredToolCalls(shop.ask), CastyDurability(), HandleDeferredToolCalls(allow_mails)],
    )
    async with waiting(agent) as (_, ticket):
        await ticket.send(shop.answer(is_approved=False))
        results = DeferredToolResults(approvals={"refund-call": True}, calls={"call_back-call": "called"})
        await ticket.send(Answer.of(shop.token(), results))
        assert sorted((await ticket.result()).split(", ")) == ["called", "mailed", "refunded"]
