"""A release changes an agent that has looked an order up, and waits for the approval of its refund."""

from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from types import new_class
from typing import Any

import pytest
from pydantic_ai import Agent, FunctionToolset, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls, ModelFallback

from casty_trio import Workflow, WorkflowHandle
from casty_trio.errors import WorkflowPausedError
from casty_trio.pydantic_ai import CastyDurability
from casty_trio.stores import MemoryStore
from casty_trio.testing import CrashingSystem, TestSystem, check_workflow
from tests.pydantic_ai.shop import Shop

Change = Callable[[Shop], dict[str, Any]]
Outcome = tuple[str, list[str], int, int]

UNCHANGED = ("found, refunded, mailed", ["look_up 17", "refund 17", "mail 17"], 4, 1)
"""The result, the effects, the requests and the questions without a deploy."""

WAIT = ("support.ask", "receive Answer")


class Release:
    """The agent and its prompt. The keywords replace tools by their names, or go to the agent."""

    def __init__(self, shop: Shop, *, prompt: str = "", drafts: bool = False, hooks: Any = (), **changes: Any) -> None:
        tools = [
            changes.pop("look_up", Tool(shop.look_up)),
            changes.pop("refund", Tool(shop.refund, requires_approval=True)),
            changes.pop("mail", Tool(shop.mail)),
        ]
        capabilities = [HandleDeferredToolCalls(shop.ask), *hooks, CastyDurability(drafts=drafts)]
        options: dict[str, Any] = {"model": shop.model(), "name": "support", **changes}
        self.agent: Agent[None, str] = Agent(
            tools=[each for each in tools if each is not None], capabilities=capabilities, **options
        )
        self.prompt = prompt


class Support(Workflow[str, str]):
    def __init__(self, release: Release, previous: Release | None = None) -> None:
        self.release, self.previous = release, previous

    async def run(self, order: str) -> str:
        release = self.release if self.previous is None or self.ctx.patched("new agent") else self.previous
        return (await release.agent.run(release.prompt + order)).output


def with_default(shop: Shop) -> dict[str, Any]:
    async def look_up(order: str, archive: bool = False) -> str:
        return await shop.look_up(order)

    return {"look_up": Tool(look_up)}


def with_required(shop: Shop) -> dict[str, Any]:
    async def look_up(order: str, archive: bool) -> str:
        return await shop.look_up(order)

    return {"look_up": Tool(look_up)}


def with_compatible_type(shop: Shop) -> dict[str, Any]:
    async def look_up(order: int) -> str:
        return await shop.look_up(str(order))

    return {"look_up": Tool(look_up)}


def with_other_type(shop: Shop) -> dict[str, Any]:
    async def look_up(order: list[str]) -> str:
        return await shop.look_up(order[0])

    return {"look_up": Tool(look_up)}


def waiting_with_required(shop: Shop) -> dict[str, Any]:
    async def refund(order: str, reason: str) -> str:
        return await shop.refund(order)

    return {"refund": Tool(refund, requires_approval=True)}


CONTINUES: dict[str, Change] = {
    "instructions": lambda _: {"instructions": "Be brief."},
    "system prompt": lambda _: {"system_prompt": "Be brief."},
    "model": lambda shop: {"model": shop.model(name="second")},
    "model settings": lambda _: {"model_settings": {"temperature": 0.5}},
    "fallback added": lambda shop: {"hooks": [ModelFallback(shop.model(name="second"))]},
    "drafts on": lambda _: {"drafts": True},
    "tool added": lambda shop: {"toolsets": [FunctionToolset([Tool(shop.mail, name="call")], id="phone")]},
    "tool moved": lambda shop: {"look_up": None, "toolsets": [FunctionToolset([shop.look_up], id="orders")]},
    "parameter with a default": with_default,
    "compatible type": with_compatible_type,
}

PAUSES: dict[str, tuple[Change, str]] = {
    "user prompt": (lambda _: {"prompt": "Refund "}, "support.request"),
    "name of the agent": (lambda _: {"name": "helper"}, "support.request"),
    "tool removed": (lambda _: {"look_up": None}, "support.tool.look_up"),
    "tool renamed": (lambda shop: {"look_up": Tool(shop.look_up, name="find")}, "support.tool.look_up"),
    "required parameter": (with_required, "support.tool.look_up"),
    "other type": (with_other_type, "support.tool.look_up"),
    "approval added": (lambda shop: {"look_up": Tool(shop.look_up, requires_approval=True)}, "support.tool.look_up"),
    "approval removed": (lambda shop: {"refund": Tool(shop.refund)}, "support.ask"),
    "waiting tool removed": (lambda _: {"refund": None}, "support.ask"),
    "waiting tool with a required parameter": (waiting_with_required, "support.ask"),
}
"""The change, and the step that the reason names."""


class Deploys:
    """Starts one node after the other on the same store."""

    def __init__(self) -> None:
        self.shop, self.store = Shop(), MemoryStore()
        self.is_approved = False

    @asynccontextmanager
    async def node(self, *releases: Release, retired: tuple[str, ...] = ()) -> AsyncGenerator[WorkflowHandle[str, str]]:
        cls: Any = new_class("Support", (Support,), {"retired": retired})
        async with TestSystem(store=self.store) as system:
            system.serve(cls, *releases)
            await system.advance(601)  # a paused workflow tries the new code by itself
            yield system.workflow(cls, "ticket")
            await system.settle()

    async def start(self, **changes: Any) -> None:
        async with self.node(Release(self.shop, **changes)) as ticket:
            await ticket.start("17")

    async def approve(self, *releases: Release, retired: tuple[str, ...] = ()) -> Outcome:
        """Deploy, and approve the refund unless that is done. The reason of a pause replaces the result."""
        async with self.node(*releases, retired=retired) as ticket:
            if not self.is_approved:
                await ticket.send(self.shop.answer())
                self.is_approved = True
            try:
                result = await ticket.result()
            except WorkflowPausedError as error:
                result = str(error)
        return result, self.shop.effects, self.shop.requests, len(self.shop.questions)


@pytest.fixture
async def deploys() -> Deploys:
    deploys = Deploys()
    await deploys.start()
    return deploys


@pytest.mark.parametrize("name", CONTINUES)
async def test_agent_continues_after_a_change(deploys: Deploys, name: str) -> None:
    assert await deploys.approve(Release(deploys.shop, **CONTINUES[name](deploys.shop))) == UNCHANGED


async def test_agent_continues_after_drafts_are_switched_off() -> None:
    deploys = Deploys()
    await deploys.start(drafts=True)
    assert await deploys.approve(Release(deploys.shop)) == UNCHANGED


async def test_approval_for_a_tool_that_was_not_called_yet_applies_to_running_agents(deploys: Deploys) -> None:
    async with deploys.node(Release(deploys.shop, mail=Tool(deploys.shop.mail, requires_approval=True))) as ticket:
        await ticket.send(deploys.shop.answer())
    assert (deploys.shop.effects, len(deploys.shop.questions)) == (["look_up 17", "refund 17"], 2)


@pytest.mark.parametrize("remedy", [pytest.param("rollback", marks=pytest.mark.long), "patched"])
@pytest.mark.parametrize("name", PAUSES)
async def test_change_pauses_the_agent_without_effects_until_the_remedy(deploys: Deploys, name: str, remedy: str) -> None:
    shop, (change, step) = deploys.shop, PAUSES[name]
    old, new = Release(shop), Release(shop, **change(shop))
    reason, *effects = await deploys.approve(new)
    assert effects == [["look_up 17"], 2, 1]
    assert [word for word in (step, "patched", "retired=", "roll back") if word not in reason] == []
    assert await deploys.approve(*([old] if remedy == "rollback" else [new, old])) == UNCHANGED


@pytest.mark.parametrize(
    ("name", "retired", "result", "effects"),
    [
        ("tool removed", ("support.tool.look_up",), "retry, refunded, mailed", ["refund 17", "mail 17"]),
        ("tool renamed", ("support.tool.look_up",), "retry, refunded, mailed", ["refund 17", "mail 17"]),
        ("required parameter", ("support.tool.look_up",), "retry, refunded, mailed", ["refund 17", "mail 17"]),
        ("other type", ("support.tool.look_up",), "retry, refunded, mailed", ["refund 17", "mail 17"]),
        ("approval removed", WAIT, "found, refunded, mailed", ["refund 17", "mail 17"]),
        ("waiting tool removed", WAIT, "found, retry, mailed", ["mail 17"]),
        ("waiting tool with a required parameter", WAIT, "found, retry, mailed", ["mail 17"]),
    ],
)
async def test_retired_step_lets_the_agent_continue_without_its_result(
    deploys: Deploys, name: str, retired: tuple[str, ...], result: str, effects: list[str]
) -> None:
    """In place of the result of a retired tool, the model reads that its call was invalid."""
    shop, (change, _) = deploys.shop, PAUSES[name]
    assert await deploys.approve(Release(shop, **change(shop)), retired=retired) == (result, ["look_up 17", *effects], 4, 1)


async def test_forced_resume_does_not_apply_an_answer_to_another_call(deploys: Deploys) -> None:
    shop = deploys.shop
    async with deploys.node(Release(shop, **PAUSES["approval added"][0](shop))) as ticket:
        await ticket.send(shop.answer())
        await ticket.resume(force=True)
    assert (shop.effects, len(shop.questions)) == (["look_up 17"], 2)


@pytest.mark.long
def test_deploy_at_any_point_passes_check_workflow() -> None:
    async def scenario(system: CrashingSystem) -> object:
        shop = Shop()
        system.serve(Support, Release(shop))
        system.serve_after_crash(Support, Release(shop, prompt="Refund ", instructions="Be brief."), Release(shop))
        ticket = system.workflow(Support, "ticket")
        await ticket.start("17")
        await ticket.send(shop.answer())
        return await ticket.result(), set(shop.effects), len(set(shop.questions))  # a crash repeats the running step

    check_workflow(scenario, cancel=False, progress=False)
