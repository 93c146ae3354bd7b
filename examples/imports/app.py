# The web API of the import service. README.md says how to start it.

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, Request, Response
from fastapi.staticfiles import StaticFiles

from casty_trio import ClusterClient, ClusteredActorSystem, web
from examples.imports import flows, team

# On SQLite, this process also does the work. On PostgreSQL, it is a client of the workers.
client = ClusterClient(system_name="imports", store=team.DATABASE_URL)
system = ClusteredActorSystem("imports", store=team.DATABASE_URL) if team.IS_SQLITE else client


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with team.lifespan(), system:
        if isinstance(system, ClusteredActorSystem):
            flows.serve(system)
        yield


app = FastAPI(lifespan=lifespan)
web.install(app)


@app.post("/imports", status_code=202)
async def create(tenant: str, names: list[str]) -> str:
    async with team.sessions.begin() as session:  # the row and the start are committed together, even if no worker runs
        session.add(row := team.ImportRow(tenant=tenant))
        await flows.outbox.tell(session, flows.outbox.entity(flows.Import, row.id).start, tenant, names)
        return row.id


@app.get("/imports")
async def search(tenant: str) -> dict[str, flows.Progress]:
    return {import_id: progress async for import_id, progress in system.find(flows.Import, tenant=tenant)}


@app.get("/imports/{import_id}/events")
async def events(request: Request, import_id: str) -> Response:
    return web.event_stream(request, system.entity(flows.Import, import_id), flows.Progress)


@app.post("/imports/{import_id}/cancel")
async def cancel(import_id: str) -> None:
    await system.entity(flows.Import, import_id).cancel()


@app.post("/imports/{import_id}/retry")
async def retry(import_id: str) -> None:
    await system.entity(flows.Import, import_id).retry()


@app.post("/batches/{batch:path}/approval")
async def approve(batch: str, approved: bool) -> None:
    await system.workflow(flows.Batch, batch).send(approved)


@app.get("/batches/{batch:path}/summary")
async def summary(batch: str) -> str | None:
    workflow = system.workflow(flows.Batch, batch)
    return await workflow.result() if await workflow.status() == "completed" else None


app.mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True))  # last, because it matches every path
