# The background work of the service: imports and tenants are entities, and each document is a workflow in a queue.

from typing import Literal, NamedTuple

from pydantic import BaseModel
from pydantic_ai import Agent, RunContext

from casty_trio import ClusteredActorSystem, Cron, Entity, Queue, Rate, RetryAfter, Workflow, step
from casty_trio.errors import StepFailedError
from casty_trio.pydantic_ai import CastyDurability
from casty_trio.sql import Outbox, first_time
from examples.imports import team

outbox = Outbox(team.DATABASE_URL)

# Any function can be a step. A plain `def` runs in a thread. With attempts=1, a crash would pause the document.
parse = step(attempts=2, on_failure="raise", limit_per_node=2)(team.parse)


class Job(NamedTuple):
    import_id: str
    tenant: str
    name: str


# The key is the tenant. Tenants of equal priority take turns, so a large import does not hold up a small one.
class Document(Workflow[Job, None], queue=Queue(limit=12, limit_per_key=3)):
    async def run(self, job: Job) -> None:
        try:
            title = await parse(await self.download(job))
            await self.save(job, await self.enrich(title))
        except StepFailedError:
            await self.ctx.entity(Import, job.import_id).add_failed(job.name)

    @step(attempts=3, on_failure="raise")
    async def download(self, job: Job) -> str:
        return (await team.http.get(f"/documents/{job.tenant}", params={"name": job.name})).raise_for_status().text

    # The rate holds for all workers together. Its margin is for requests that the network delays.
    # An outage of the API is not a fault of the document, so this step is repeated, and then pauses its workflow.
    @step(rate=Rate(team.API_RATE - 2, per=1, name="enrich-api"))
    async def enrich(self, title: str) -> str:
        response = await team.http.post("/labels", content=title)
        if response.status_code == 429:
            raise RetryAfter(float(response.headers["Retry-After"]))
        return response.raise_for_status().text

    @step
    async def save(self, job: Job, label: str) -> None:
        async with team.sessions.begin() as session:
            if await first_time(session, self.ctx.call_id):  # after a crash, the step may run again
                session.add(team.DocumentRow(import_id=job.import_id, name=job.name, label=label))
                await outbox.tell(session, outbox.entity(Import, job.import_id).add_done)  # counts if the row exists


# The parent of some documents. Its cancellation reaches all of them, whether they run or wait in the queue.
# Its result is the summary.
class Batch(Workflow[list[Job], str]):
    async def run(self, jobs: list[Job]) -> str:
        children = [self.ctx.child(Document, job, key=job.tenant, priority=team.priority(job.tenant)) for job in jobs]
        await self.ctx.gather(*children)
        return (await agent.run(self.ctx.id.partition("/")[0], deps=self)).output  # the prompt is the id of the import


# Each request of the model and each call of a tool is a step.
agent = Agent(team.model, name="summary", deps_type=Batch, tools=[team.count_documents], capabilities=[CastyDurability()])


# This tool is not a step, but a part of `Batch.run`. So it can wait a day for the approval, also across restarts.
@agent.tool(durable=False)
async def email_customer(run: RunContext[Batch], import_id: str) -> str:
    return await step(team.email_customer)(import_id) if await run.deps.ctx.receive(bool, timeout=86_400) else "not approved"


class Progress(BaseModel):
    tenant: str = ""
    status: Literal["new", "over quota", "running", "done", "failed", "cancelled"] = "new"
    total: int = 0
    done: int = 0
    failed: list[str] = []
    batch: str = ""  # the id of the last one


# Each method is a transaction: its state, its tells and its events are stored together.
class Import(Entity[Progress], index=["tenant"], event_retention=3600):
    async def start(self, tenant: str, names: list[str]) -> None:
        self.state = Progress(tenant=tenant, status="over quota", total=len(names))
        if await self.ctx.entity(Tenant, tenant).use_quota(len(names)):
            self._start_batch(tenant, names)
        self._publish()

    async def add_done(self) -> None:
        self.state.done += 1
        self.ctx.tell(self.ctx.entity(Tenant, self.state.tenant).changed)
        self._publish()

    async def add_failed(self, name: str) -> None:
        self.state.failed.append(name)
        self._publish()

    async def cancel(self) -> None:
        if self.state.status == "running":
            self.state.status = "cancelled"
            self.ctx.tell(self.ctx.workflow(Batch, self.state.batch).cancel)
            self._publish()

    async def retry(self) -> None:
        if self.state.status == "failed":
            self._start_batch(self.state.tenant, self.state.failed)
            self._publish()

    def _start_batch(self, tenant: str, names: list[str]) -> None:
        self.state.status, self.state.failed, self.state.batch = "running", [], f"{self.ctx.id}/{self.ctx.call_id}"
        self.ctx.tell(self.ctx.workflow(Batch, self.state.batch).start, [Job(self.ctx.id, tenant, name) for name in names])

    def _publish(self) -> None:
        if self.state.status == "running" and self.state.done + len(self.state.failed) == self.state.total:
            self.state.status = "failed" if self.state.failed else "done"
        self.ctx.emit(self.state)


# The state is the number of documents in each month.
class Tenant(Entity[dict[str, int]]):
    async def use_quota(self, count: int) -> bool:
        month = f"{self.ctx.now():%Y-%m}"
        if (used := self.state.get(month, 0) + count) <= team.MONTHLY_QUOTA:
            self.state[month] = used
        return used <= team.MONTHLY_QUOTA

    async def changed(self) -> None:
        self.ctx.schedule("reindex", 5, self.reindex)  # replaces the timer of the previous change

    async def reindex(self) -> None:
        await team.reindex(self.ctx.id)


class Nightly(Workflow[None, None], schedule=Cron("0 2 * * *", zone="Europe/Berlin")):
    async def run(self, _: None) -> None:
        await step(team.send_report)()


def serve(system: ClusteredActorSystem) -> None:
    for cls in (Document, Batch, Import, Tenant, Nightly):
        system.serve(cls)
