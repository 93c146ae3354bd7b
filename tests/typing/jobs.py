"""Background jobs: queues, limits of steps, schedules and the outbox. No call needs an annotation."""

import sqlite3
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, assert_type

from sqlalchemy.ext.asyncio import AsyncSession

from casty_trio import ClusterClient, ClusteredActorSystem, Cron, Entity, Every, Queue, Rate, SyncClient, Workflow, job, step
from casty_trio.sql import Outbox, first_time, first_time_sync, prune_calls, prune_calls_sync
from casty_trio.workflows import QueueInfo, ScheduleInfo


@dataclass
class Job:
    tenant: str = ""


class Document(Workflow[Job, int], queue=Queue(limit=50, limit_per_key=3)):
    @step(rate=Rate(20, per=1, name="enrich-api"))
    async def enrich(self, text: str) -> int:
        return len(text)

    @step(limit_per_node=2, rate=Rate(100, per=timedelta(days=1)))
    def parse(self, text: str) -> str:
        return text

    async def run(self, job: Job) -> int:
        assert_type(await self.parse(job.tenant), str)
        return assert_type(await self.enrich(job.tenant), int)


class Report(Workflow[datetime, None], schedule=Cron("0 2 * * *", zone="Europe/Berlin", overlap="allow")):
    async def run(self, planned: datetime) -> None:
        assert_type(self.ctx.planned_time, datetime | None)
        assert_type(await self.ctx.child(Document, Job(), key="acme", priority=1), int)
        await self.ctx.child(Document, Job(), key=17)  # type: ignore[call-overload] # pyright: ignore[reportArgumentType]


class Cleanup(Workflow[None, None], schedule=Every(minutes=5, missed="skip")):
    async def run(self, argument: None) -> None: ...


class Tenant(Entity[Job]):
    async def sweep(self, days: int) -> None:
        self.ctx.schedule("sweep", Every(hours=1), self.sweep, days)
        self.ctx.schedule("sweep", Cron("0 2 * * *"), self.sweep, "all")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
        document = self.ctx.workflow(Document, "17")
        self.ctx.tell(document.start, self.state, key="acme", priority=1, delay=60)
        self.ctx.tell(document.start, self.state, priority="high")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def declare_wrongly() -> None:
    class Named(Cleanup, queue="documents"): ...  # type: ignore[arg-type] # pyright: ignore[reportArgumentType, reportGeneralTypeIssues]

    class Nightly(Cleanup, schedule="0 2 * * *"): ...  # type: ignore[arg-type] # pyright: ignore[reportArgumentType, reportGeneralTypeIssues]

    print(Named, Nightly)
    step(rate=20)  # type: ignore[call-overload] # pyright: ignore[reportArgumentType]
    Cron("0 2 * * *", overlap="buffer")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def use_queues(system: ClusteredActorSystem, client: ClusterClient) -> None:
    document = client.workflow(Document, "17")
    assert_type(await document.start(Job(), key="acme", priority=1, delay=timedelta(days=1)), bool)
    assert_type(await document.start(Job(), key="acme", delay=datetime(2040, 1, 1, tzinfo=UTC)), bool)
    assert_type(await client.workflow(Cleanup, "once").start(delay=60), bool)
    print(await document.status() == "queued")
    assert_type(await system.queues.info(Document), QueueInfo)
    assert_type(await client.queues.list(), list[QueueInfo])
    await client.queues.set_limits("documents", limit=10, limit_per_key=None)
    await document.start(Job(), delay="soon")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    await document.start(Job(), role="other")  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
    await client.queues.pause(Tenant)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def use_schedules(system: ClusteredActorSystem, client: ClusterClient) -> None:
    await client.schedules.set("acme", Document, Cron("0 9 * * MON"), argument=Job(), key="acme")
    await system.schedules.set("hourly", Report, Every(hours=1))
    assert_type(await client.schedules.info("acme"), ScheduleInfo)
    assert_type(await client.schedules.trigger("acme"), str)
    async for found in client.schedules.list(prefix="a"):
        assert_type(found, ScheduleInfo)
    await client.schedules.set("acme", Document, Every(days=1), argument="acme")  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    await client.schedules.set("acme", Cleanup, "0 9 * * MON")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def use_without_await(client: SyncClient) -> None:
    assert_type(client.workflow(Document, "17").start(Job(), key="acme", priority=1, delay=60), bool)
    assert_type(client.queues.info(Document), QueueInfo)
    assert_type(next(client.schedules.list()), ScheduleInfo)
    client.schedules.set("acme", Document, Every(days=1), argument="acme")  # type: ignore[misc] # pyright: ignore[reportArgumentType]


async def use_transaction(outbox: Outbox, session: AsyncSession) -> None:
    await outbox.start(session, Document, "17", Job(), key="acme", delay=60)
    await outbox.start(session, Cleanup, "once")
    await outbox.tell(session, outbox.entity(Tenant, "acme").sweep, 7)
    assert_type(await first_time(session, "call"), bool)
    assert_type(await prune_calls(session, older_than=timedelta(days=365)), int)
    await outbox.start(session, Document, "17", "acme")  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    await outbox.start(session, Document, "17")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    await outbox.tell(session, outbox.entity(Tenant, "acme").sweep, "all")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    outbox.start(session, Cleanup, "once")  # type: ignore[unused-coroutine] # pyright: ignore[reportUnusedCoroutine]


def use_sync_transaction(outbox: Outbox, connection: sqlite3.Connection) -> None:
    outbox.start_sync(connection, Document, "17", Job(), key="acme")
    assert_type(first_time_sync(connection, "call"), bool)
    assert_type(prune_calls_sync(connection, older_than=timedelta(days=365)), int)
    outbox.start_sync(connection, Document, "17", "acme")  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    outbox.tell_sync(connection, outbox.entity(Tenant, "acme").sweep)  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]


@job(queue=Queue(limit=5), attempts=5, timeout=30)
def send_invoice(order: int, language: str = "en") -> str:
    return f"{order} {language}"


@job
async def count_words(text: str) -> int:
    return len(text)


@job
async def import_row(row: dict[str, Any]) -> int:
    return len(row)


@job
def fetch(url: str) -> Any:
    return url


async def start_functions(
    system: ClusteredActorSystem, client: ClusterClient, outbox: Outbox, session: AsyncSession
) -> None:
    system.serve(send_invoice)
    assert_type(send_invoice(17), str)
    assert_type(await count_words("a"), int)
    assert_type(await (await client.job(send_invoice, key="acme").start(17, language="de")).result(), str)
    assert_type(await (await client.job(import_row).start({})).result(), int)
    assert_type(await system.workflow(count_words, "17").result(), int)
    assert_type(await client.job(count_words).start_many(count_words.arguments(each) for each in "ab"), list[str])
    assert_type(await outbox.job(send_invoice).start(session, 17), str | None)
    await client.schedules.set("acme", send_invoice, Every(days=1), argument=send_invoice.arguments(17))
    await client.job(send_invoice).start("17")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    await client.job(import_row).start(17)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    await client.job(fetch).start("a")
    await client.job(fetch).start(17)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    await system.job(count_words).start()  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
    await outbox.job(send_invoice).start(session, 17, language=1)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    send_invoice.arguments("17")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def start_functions_elsewhere(client: SyncClient, entity: Tenant, workflow: Document) -> None:
    assert_type(client.job(send_invoice).start(17).result(), str)
    assert_type(await workflow.ctx.child(count_words, count_words.arguments("a")), int)
    entity.ctx.tell(entity.ctx.job(send_invoice).start, 17)
    entity.ctx.tell(entity.ctx.job(send_invoice).start, "17")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    client.job(send_invoice).start("17")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    await workflow.ctx.job(count_words).start(17)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
