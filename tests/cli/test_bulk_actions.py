"""All ways to change many workflows follow the same rules."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from typing import Any
from unittest.mock import patch

import anyio
import pytest

from casty_trio import ApplicationError, Queue, Workflow, job
from casty_trio._base.env import RealEnv
from casty_trio._cli import commands
from casty_trio._cli.cluster import workflows
from casty_trio._stores.workflow_commands import WorkflowAction
from casty_trio.errors import SettingsError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.web.dashboard.test_pages import browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

Way = Callable[[TestSystem, WorkflowAction, dict[str, Any]], Awaitable[None]]


class Letter(Workflow[str, None], queue=Queue(limit=9, name="mail")):
    def __init__(self, is_repaired: anyio.Event) -> None:
        self.is_repaired = is_repaired

    async def run(self, fate: str) -> None:
        if fate == "failed" and not self.is_repaired.is_set():
            raise ApplicationError(fate)
        if fate == "paused" and not self.is_repaired.is_set():
            raise KeyError(fate)
        if fate == "running":
            await self.ctx.receive(str)


@job
async def print_labels() -> None:
    await anyio.sleep(15)


@asynccontextmanager
async def office() -> AsyncGenerator[TestSystem]:
    """Each letter has its status as its id and its key. The job with the id ``job`` is running."""
    async with TestSystem() as system:
        is_repaired = anyio.Event()
        system.serve(Letter, is_repaired)
        system.serve(print_labels)
        for fate in ("queued", "running", "paused", "completed", "failed", "cancelled"):
            await system.workflow(Letter, fate).start(
                fate, key=fate, delay=3600 if fate in ("queued", "cancelled") else None
            )
        await system.workflow(Letter, "cancelled").cancel()
        await system.job(print_labels, id="job").start()
        await anyio.sleep(2)
        is_repaired.set()
        yield system


async def find(system: TestSystem, action: WorkflowAction, filters: dict[str, Any]) -> None:
    await getattr(system.find(**filters), action)()


async def inspector(system: TestSystem, action: WorkflowAction, filters: dict[str, Any]) -> None:
    await getattr(system.inspector, f"{action}_all")(**filters)


async def command_line(system: TestSystem, action: WorkflowAction, filters: dict[str, Any]) -> None:
    flags = {"type": "", "key": "--queue-key="}
    arguments = [flags.get(name, f"--{name}=") + value for name, value in filters.items()]
    arguments += ["--all", "--yes", "--system=office"]
    # `main` would need real time and sockets.
    options = commands._parser().parse_args([action, *arguments])  # pyright: ignore[reportPrivateUsage] # see above
    with patch.object(workflows, "create_client", return_value=nullcontext(system)):
        await workflows.act(action, options, RealEnv())


async def post(system: TestSystem, path: str, parameters: dict[str, Any]) -> None:
    async with browser(system, actions=True) as http:
        response = await http.post(path, params=parameters, follow_redirects=False)
    if response.is_error:
        raise SettingsError(words(response, 400))


async def dashboard(system: TestSystem, action: WorkflowAction, filters: dict[str, Any]) -> None:
    await post(system, f"{action}-all", {**(filters or {"all": True}), "as_of": (await system.inspector.workflows()).as_of})


async def json_api(system: TestSystem, action: WorkflowAction, filters: dict[str, Any]) -> None:
    await post(system, f"api/{action}-all", filters or {"all": True})


async def statuses(system: TestSystem) -> set[tuple[str, str]]:
    await anyio.sleep(1)
    return {(workflow_id, info.status) async for workflow_id, info in system.find()}


each_way = pytest.mark.parametrize("way", [find, inspector, command_line, dashboard, json_api])


@each_way
@pytest.mark.parametrize(
    ("action", "filters", "expected"),
    [
        ("retry", {}, "failed"),
        ("retry", {"type": "Letter", "prefix": "cancelled"}, ""),
        ("retry", {"status": "cancelled"}, "cancelled"),
        ("resume", {"queue": "mail"}, "paused"),
        ("cancel", {}, "job paused queued running"),
        ("cancel", {"status": "running"}, "job running"),
        ("cancel", {"type": "print_labels"}, "job"),
        ("cancel", {"key": "queued"}, "queued"),
        ("cancel", {"prefix": "r"}, "running"),
    ],
)
async def test_same_filter_changes_the_same_workflows(
    way: Way, action: WorkflowAction, filters: dict[str, Any], expected: str
) -> None:
    """J16."""
    async with office() as system:
        before = await statuses(system)
        await way(system, action, filters)
        assert sorted(workflow_id for workflow_id, _ in await statuses(system) - before) == expected.split()


@long_on_asyncio
@each_way
async def test_empty_filter_is_refused_and_changes_nothing(way: Way) -> None:
    """J16."""
    async with office() as system:
        before = await statuses(system)
        for action in ("retry", "resume", "cancel"):
            for name in ("type", "prefix", "queue", "key", "status", "since", "until"):
                with pytest.raises((SettingsError, SystemExit)):
                    await way(system, action, {name: ""})
        assert await statuses(system) == before


async def test_listing_accepts_an_empty_prefix() -> None:
    async with office() as system:
        assert len([each async for each in system.find(prefix="")]) == 7


@pytest.mark.parametrize(("flag", "warns"), [("--status=paused", True), ("--status=running", False), ("--force", False)])
async def test_question_warns_if_it_cancels_paused_workflows(
    flag: str, warns: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    options = commands._parser().parse_args(["cancel", "--all", flag, "--system=office"])  # pyright: ignore[reportPrivateUsage] # as in `command_line`
    async with office() as system:
        with (
            patch.object(workflows, "create_client", return_value=nullcontext(system)),
            pytest.raises(SettingsError, match="nothing was changed"),
        ):
            await workflows.act("cancel", options, RealEnv())
    assert ("it pauses again" in capsys.readouterr().err) == warns
