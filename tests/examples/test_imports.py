"""The background work of the import example, with its fake services, the team's tables in SQLite, and movable time."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import anyio
import httpx2
import pytest
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from casty_trio.sql import Outbox
from casty_trio.testing import TestSystem
from examples.imports import fake, flows, team
from examples.imports.flows import Batch, Document, Import, Progress

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def loop_name() -> str:
    return "asyncio"  # SQLAlchemy needs it


@dataclass
class Service:
    system: TestSystem

    async def start(self, import_id: str, tenant: str, names: list[str]) -> Progress:
        await self.system.entity(Import, import_id).start(tenant, names)
        return await self.progress(import_id)

    async def progress(self, import_id: str) -> Progress:
        """The last event of an import, when nothing runs any more."""
        await self.system.settle()
        return [each async for _, each in self.system.history(self.system.entity(Import, import_id), Progress)][-1]

    async def rows(self) -> list[str]:
        async with team.sessions() as session:
            return sorted(await session.scalars(select(team.DocumentRow.name)))

    async def calls(self, kind: str) -> list[str]:
        calls = [fake.Call(*call) for call in (await team.http.get("/calls")).json()]
        return [call.subject for call in calls if call.kind == kind]

    async def order_of_downloads(self, imports: dict[str, int]) -> list[str]:
        """Queue so many documents for each tenant, run one at a time, and return their tenants."""
        await self.system.queues.pause(Document)
        await self.system.queues.set_limits(Document, limit=1)
        for tenant, count in imports.items():
            await self.start(tenant, tenant, [f"{number}.txt" for number in range(count)])
        await self.system.queues.resume(Document)
        await self.system.settle()
        return [subject.partition("/")[0] for subject in await self.calls("download")]


@pytest.fixture
async def service(entity_system: TestSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Service]:
    services = httpx2.ASGITransport(fake.create_app(lambda: entity_system.now().timestamp()))
    monkeypatch.setattr(team, "http", httpx2.AsyncClient(transport=services, base_url="http://fake"))
    monkeypatch.setattr(team, "engine", create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/team.db"))
    monkeypatch.setattr(team, "sessions", async_sessionmaker(team.engine))
    monkeypatch.setattr(team, "IS_SQLITE", True)
    monkeypatch.setattr(flows, "outbox", Outbox(tmp_path / "team.db"))
    entity_system.attach_outbox(flows.outbox)
    async with team.lifespan():
        flows.serve(entity_system)
        yield Service(entity_system)


async def test_each_document_gets_a_row_and_an_event(service: Service) -> None:
    await service.start("1", "acme", ["a.txt", "b.txt"])
    events = service.system.history(service.system.entity(Import, "1"), Progress)
    assert [(each.status, each.done) async for _, each in events] == [("running", 0), ("running", 1), ("done", 2)]
    assert await service.rows() == ["a.txt", "b.txt"]


async def test_save_that_is_repeated_after_its_commit_counts_once(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    begin, commits = team.sessions.begin, list[AsyncSession]()

    @asynccontextmanager
    async def lose_first_reply() -> AsyncGenerator[AsyncSession]:
        async with begin() as session:
            yield session
        commits.append(session)
        if len(commits) == 1:
            raise ConnectionResetError

    monkeypatch.setattr(team.sessions, "begin", lose_first_reply)
    await service.start("1", "acme", ["a.txt"])
    await service.system.advance(2)
    assert len(commits) == 2
    assert (await service.rows(), (await service.progress("1")).done) == (["a.txt"], 1)


async def test_empty_import_is_done(service: Service) -> None:
    assert (await service.start("1", "acme", [])).status == "done"


async def test_documents_that_fail_hold_up_no_others(service: Service) -> None:
    await service.start("1", "acme", ["a.odd", "b.odd", "c.odd", "missing.txt", "d.txt"])
    await service.system.advance(10)  # for the attempts of the download
    progress = await service.progress("1")
    assert (progress.status, sorted(progress.failed)) == ("failed", ["a.odd", "b.odd", "c.odd", "missing.txt"])
    assert await service.rows() == ["d.txt"]


async def test_retry_after_a_fix_runs_only_the_failed_documents(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    await service.start("1", "acme", ["a.odd", "b.txt"])
    await service.system.advance(10)  # for the second attempt of the parser
    monkeypatch.setenv("PARSER_FIXED", "1")
    await service.system.entity(Import, "1").retry()
    progress = await service.progress("1")
    assert (progress.status, progress.done, progress.failed) == ("done", 2, [])
    assert sorted(await service.calls("download")) == ["acme/a.odd", "acme/a.odd", "acme/b.txt"]


@asynccontextmanager
async def hanging_import(service: Service) -> AsyncGenerator[None]:
    """Import five documents, wait until three downloads hang, and cancel the import after the block."""
    started = anyio.Semaphore(0)

    async def hang(request: httpx2.Request) -> None:
        started.release()
        await anyio.sleep_forever()

    team.http.event_hooks = {"request": [hang]}
    await service.system.entity(Import, "1").start("acme", [f"{number}.txt" for number in range(5)])
    try:
        with anyio.fail_after(60):
            for _ in range(3):
                await started.acquire()
        yield
    finally:
        await service.system.entity(Import, "1").cancel()
        await service.system.settle()
        team.http.event_hooks = {}


async def test_cancellation_ends_running_and_queued_documents_and_frees_their_places(service: Service) -> None:
    async with hanging_import(service):
        pass
    assert (await service.progress("1")).status == "cancelled"
    assert (await service.start("2", "acme", ["b.txt"])).status == "done"
    assert await service.rows() == ["b.txt"]


async def test_tenant_has_three_documents_in_progress(service: Service) -> None:
    async with hanging_import(service):
        statuses = [info.status async for _, info in service.system.find(Document)]
        assert sorted(statuses) == ["queued"] * 2 + ["running"] * 3


async def test_tenants_take_turns(service: Service) -> None:
    order = await service.order_of_downloads({"globex": 4, "initech": 2})
    assert order == ["globex", "initech", "globex", "initech", "globex", "globex"]


async def test_paying_tenant_goes_first(service: Service) -> None:
    assert await service.order_of_downloads({"globex": 2, "acme": 2}) == ["acme", "acme", "globex", "globex"]


async def test_document_waits_as_long_as_the_api_demands(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second of this API lasts a minute, because real time passes, too."""

    async def demand_minutes(response: httpx2.Response) -> None:
        if "Retry-After" in response.headers:
            response.headers["Retry-After"] = str(60 * int(response.headers["Retry-After"]))

    api = httpx2.ASGITransport(fake.create_app(lambda: service.system.now().timestamp() / 60))
    client = httpx2.AsyncClient(transport=api, base_url="http://fake", event_hooks={"response": [demand_minutes]})
    monkeypatch.setattr(team, "http", client)
    while (await team.http.post("/labels", content="another program")).is_success:
        pass
    assert (await service.start("1", "acme", ["a.txt"])).status == "running"
    await service.system.advance(66)
    assert (await service.progress("1")).status == "done"
    assert (await service.calls("refusal")).count("acme/a.txt") == 1


async def test_email_waits_for_its_approval_also_across_a_restart(service: Service) -> None:
    batch = service.system.workflow(Batch, (await service.start("1", "acme", ["a.txt", "b.txt"])).batch)
    await service.system.restart_entities()
    await service.system.advance(3600)
    assert (await batch.status(), await service.calls("email")) == ("running", [])
    await batch.send(True)
    assert await batch.result() == "Documents imported: 2. Email to the customer: sent."
    assert await service.calls("email") == ["1"]


@pytest.mark.parametrize("is_denied", [True, False], ids=["denied", "no reply for a day"])
async def test_summary_is_written_without_an_email_that_is_not_approved(service: Service, is_denied: bool) -> None:
    batch = service.system.workflow(Batch, (await service.start("1", "acme", ["a.txt"])).batch)
    await (batch.send(False) if is_denied else service.system.advance(timedelta(days=1)))
    assert await batch.result() == "Documents imported: 1. Email to the customer: not approved."
    assert await service.calls("email") == []


async def test_quota_is_for_one_tenant_and_one_month(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(team, "MONTHLY_QUOTA", 2)
    await service.start("1", "acme", ["a.txt"])
    assert (await service.start("2", "acme", ["b.txt", "c.txt"])).status == "over quota"
    assert (await service.start("3", "acme", ["d.txt"])).status == "done"  # the refused import has used nothing
    assert (await service.start("4", "globex", ["e.txt"])).status == "done"
    await service.system.schedules.pause("Nightly")
    await service.system.advance(timedelta(days=31))
    assert (await service.start("5", "acme", ["f.txt", "g.txt"])).status == "done"


async def test_index_is_built_once_after_the_last_change(service: Service) -> None:
    for import_id in "123":
        await service.start(import_id, "acme", ["a.txt"])
        await service.system.advance(2)
    assert await service.calls("reindex") == []
    await service.system.advance(3)
    assert await service.calls("reindex") == ["acme"]


async def test_report_is_sent_each_night_in_berlin(service: Service) -> None:
    await service.system.advance(timedelta(days=3))
    calls = [fake.Call(*call) for call in (await team.http.get("/calls")).json()]
    times = [datetime.fromtimestamp(call.time, ZoneInfo("Europe/Berlin")) for call in calls if call.kind == "report"]
    assert [(time.date() - times[0].date()).days for time in times[:2]] == [0, 1]
    assert {f"{time:%H:%M}" for time in times} - {"03:00"} == {"02:00"}  # one night of the year has no 02:00
