"""Workflows with a queue and a schedule, for the tests of their views."""

from datetime import datetime

from casty_trio import ClusteredActorSystem, Cron, Queue, Workflow
from casty_trio.errors import UnknownWorkflowError


class Scan(Workflow[str, None], queue=Queue(limit=2, limit_per_key=5, name="scans")):
    """Pauses for a broken page. Otherwise, it keeps its place until it gets a message."""

    async def run(self, page: str) -> None:
        if page == "broken":
            raise KeyError(page)
        await self.ctx.receive(str)


class Binder(Workflow[str, str]):
    async def run(self, child_id: str) -> str:
        try:
            await self.ctx.child(Scan, "page", id=child_id, key="acme")
        except UnknownWorkflowError as error:
            return str(error)
        return "bound"


class Nightly(Workflow[datetime, None], schedule=Cron("0 2 * * *", zone="Europe/Berlin")):
    async def run(self, planned: datetime) -> None:
        await self.ctx.receive(str)


def serve_all(system: ClusteredActorSystem) -> None:
    for cls in (Scan, Binder, Nightly):
        system.serve(cls)
