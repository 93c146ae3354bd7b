"""Large and damaged rows hold up no other workflow."""

import asyncio
from pathlib import Path
from typing import LiteralString

import anyio
import pytest

from casty_trio import ClusteredActorSystem, Workflow, job, step
from casty_trio._stores.sql_store import SqlStore
from casty_trio._stores.workflow_commands import RunCommand
from casty_trio.errors import AwaitedWorkflowCancelledError, WorkflowPausedError
from casty_trio.stores import PostgresStore, SqliteStore
from tests.stores.postgres import new_database

DAMAGE = {
    "short journal row": "UPDATE casty_journal SET entries = substr(entries, 1, 9) WHERE position = 1",
    "missing journal row": "DELETE FROM casty_journal WHERE position = 2",
    "number in the journal": "UPDATE casty_journal SET entries = '1'",
    "start": "UPDATE casty_run SET start = 'x', tried_by = 'x'",
    "state": "UPDATE casty_run SET state = substr(state, 1, 3)",
    "event": "UPDATE casty_run_event SET action = 'resume', body = 'x'",
}

REFUSED_BY_SQLITE = {
    "refused journal": "UPDATE casty_journal SET entries = CAST(x'ff' AS text)",
    "refused reason": "UPDATE casty_run SET reason = CAST(x'ff' AS text)",
}


@step
async def greet() -> None:
    pass


@job
async def zeros(count: int) -> bytes:
    return bytes(count)


class Trial(Workflow[None, None]):
    async def run(self, _: None) -> None:
        await greet()
        await greet()
        raise ValueError("a bug, which leaves the workflow in the store")


class Collector(Workflow[int, int]):
    async def run(self, count: int) -> int:
        return sum(map(len, await asyncio.gather(*(self.ctx.workflow(zeros, str(n)).result() for n in range(count)))))


@pytest.mark.parametrize(
    ("database", "damage"),
    [
        pytest.param(database, damage, id=f"{database}-{name}")
        for database, cases in (("sqlite", DAMAGE | REFUSED_BY_SQLITE), ("postgres", DAMAGE))
        for name, damage in cases.items()
    ],
)
def test_damaged_row_pauses_only_its_own_workflow(database: str, damage: LiteralString, tmp_path: Path) -> None:
    """F7"""
    store: SqlStore = SqliteStore(tmp_path / "store.db") if database == "sqlite" else PostgresStore(new_database())

    async def main() -> None:
        async with ClusteredActorSystem("shop", store=store) as system:
            system.serve(Trial)
            await system.workflow(Trial, "1").start(None)
            with pytest.raises(WorkflowPausedError):
                await system.workflow(Trial, "1").result()
        async with ClusteredActorSystem("shop", store=store) as system:
            await store.runs.apply([RunCommand("cancel", "Trial", "1")])
            await store._execute(damage)
            system.serve(Trial)
            system.serve(zeros)
            trial = system.workflow(Trial, "1")
            with anyio.fail_after(10):
                assert await (await system.job(zeros).start(1)).result() == b"\0"
                with pytest.raises(WorkflowPausedError, match=r"cannot be read|readable entries"):
                    await trial.result()
                await trial.cancel(force=True)
                with pytest.raises(AwaitedWorkflowCancelledError):
                    await trial.result()

    anyio.run(main, backend="trio")


def test_large_results_reach_handles_and_workflows(tmp_path: Path) -> None:
    async def main() -> None:
        async with ClusteredActorSystem("shop", store=SqliteStore(tmp_path / "store.db")) as system:
            system.serve(zeros)
            system.serve(Collector)
            handles = [await system.job(zeros, id=str(n)).start(1_000_000) for n in range(6)]
            for _ in range(2):  # the second time, all results are in one read
                assert sum(map(len, await asyncio.gather(*(each.result() for each in handles)))) == 6_000_000
            await system.workflow(Collector, "1").start(6)
            assert await system.workflow(Collector, "1").result() == 6_000_000

    asyncio.run(main())
