"""Measures processes and tables. Each process appends its own samples to one file, as lines of JSON."""

import gc
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NoReturn

import anyio
import psutil

from tests.helpers.run_results import keep
from tests.stores.postgres import query

INTERVAL: Final = 10


def keep_sample(path: Path, source: str, values: Mapping[str, float]) -> None:
    keep(path, {"source": source, "time": time.monotonic(), "values": values})


async def sample_process(name: str, path: Path) -> NoReturn:
    process = psutil.Process()
    gc.collect()
    gc.freeze()  # so the collections below are cheap
    while True:
        gc.collect()
        values = {
            "MiB": round(process.memory_info().rss / 2**20, 1),
            "blocks": sys.getallocatedblocks(),  # shows far smaller leaks than the size of the process
            "files": process.num_fds(),
            "threads": process.num_threads(),
            "children": len(process.children(recursive=True)),
            "tasks": len(anyio.get_running_tasks()),
        }
        keep_sample(path, name, values)
        await anyio.sleep(INTERVAL)


def measure_tables(database: str) -> dict[str, int]:
    """Return the rows of each table in the database, its KiB with its indexes, and the number of connections."""
    parts = ["SELECT 'connections', count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"]
    for (table,) in query(database, "SELECT relid::regclass::text FROM pg_stat_user_tables ORDER BY 1"):
        parts.append(f"SELECT '{table} rows', count(*) FROM {table}")
        parts.append(f"SELECT '{table} KiB', pg_total_relation_size('{table}') / 1024")
    return {name: int(value) for name, value in query(database, " UNION ALL ".join(parts))}
