"""Failed jobs and singletons that do not run are problems, and the search finds the type of a job."""

from contextlib import suppress

import anyio
import pytest

from casty_trio import ActorContext, Behavior, Behaviors, Workflow, job
from casty_trio._cli.entity_details import entity_lines
from casty_trio.errors import StepFailedError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.workflows.test_jobs import metric, problems
from tests.web.dashboard.test_pages import addresses, browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@job(name="shop.send_mail", attempts=1)
async def send_mail(*, fails: bool) -> None:
    if fails:
        raise ConnectionError("no mail server")


@job(name="shop.send_parcel")
async def send_parcel() -> None: ...


async def run_jobs(system: TestSystem, failed: int, completed: int) -> None:
    system.serve(send_mail)
    for fails in [True] * failed + [False] * completed:
        handle = await system.job(send_mail).start(fails=fails)
        with suppress(StepFailedError):
            await handle.result()
    await system.settle()


async def test_type_is_a_problem_while_its_recent_jobs_mostly_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """M6."""
    monkeypatch.setattr("casty_trio._workflows.meters.RECENT_ENDS", 30.0)
    async with TestSystem() as system, browser(system) as http:
        await run_jobs(system, failed=3, completed=2)
        await anyio.sleep(25)
        for page in (await http.get(""), await http.get("workflows")):
            assert "Failed shop.send_mail has failed in 3 of 5 runs" in words(page)
            assert "workflows?type=shop.send_mail&status=failed" in addresses(page)
        await anyio.sleep(20)
        assert await problems(system, "failed") == []


@long_on_asyncio
@pytest.mark.parametrize(("failed", "completed"), [(2, 0), (3, 3)])
async def test_few_failed_jobs_are_no_problem(failed: int, completed: int) -> None:
    async with TestSystem() as system:
        await run_jobs(system, failed, completed)
        assert await problems(system, "failed") == []


def running(ctx: ActorContext[str]) -> Behavior[str]:
    return Behaviors.ignore()


def failing(ctx: ActorContext[str]) -> Behavior[str]:
    raise ConnectionError("no database")


def stopping(ctx: ActorContext[str]) -> Behavior[str]:
    return Behaviors.stopped()


@long_on_asyncio
@pytest.mark.parametrize(
    ("behavior", "role", "kinds"),
    [
        (Behaviors.setup(running), None, []),
        (Behaviors.setup(stopping), None, []),
        (Behaviors.setup(running), "absent", ["down"]),
        (Behaviors.setup(failing), None, ["failing"]),
    ],
)
async def test_singleton_that_should_run_is_one_problem(behavior: Behavior[str], role: str | None, kinds: list[str]) -> None:
    """M6."""
    async with TestSystem() as system:
        ref = system.spawn(Behaviors.singleton(behavior, role=role), "billing")
        assert await problems(system, "down") == []
        await anyio.sleep(50)
        assert [kind for kind in ("down", "failing") if await problems(system, kind)] == kinds
        assert metric(system, "singleton_down", type="billing") == len(kinds)
        await system.stop(ref)
        await system.settle()
        assert metric(system, "singleton_down", type="billing") == 0


async def test_search_finds_types_of_jobs_by_a_part_of_their_names() -> None:
    async with TestSystem() as system, browser(system) as http:
        system.serve(send_mail)
        await system.job(send_parcel).start()  # no node serves it
        assert (await http.get("search?q=Send_Mail")).url.params["type"] == "shop.send_mail"
        assert (await http.get("search?q=shop.send_parcel")).url.params["type"] == "shop.send_parcel"
        assert "Type shop.send_mail Type shop.send_parcel" in words(await http.get("search?q=send"))


class Approval(Workflow[None, None]):
    async def run(self, _: None) -> None:
        await self.ctx.sleep(3600)


async def test_status_of_a_workflow_is_unknown_while_the_store_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_slowly(*arguments: object) -> None:
        await anyio.sleep_forever()

    async with TestSystem() as system, browser(system) as http:
        system.serve(Approval)
        await system.workflow(Approval, "17").start()
        await system.settle()
        with monkeypatch.context() as slow:
            slow.setattr(type(system.store.runs), "read", read_slowly)
            assert "status    unknown" in entity_lines(await system.inspector.entity("Approval", "17"))
            assert "17 Unknown" in words(await http.get("entity?type=Approval&id=17"))
