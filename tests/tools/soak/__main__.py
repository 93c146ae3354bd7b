"""Runs three nodes under a steady load with rolling deploys, and checks the totals, the memory and the tables.

python -m tests.tools.soak --minutes 60 --deploy-minutes 10
"""

import argparse
import json
import os
import signal
import sys
import time
from itertools import count, groupby, takewhile
from pathlib import Path
from typing import Any, Final

import psutil
import trio

from casty_trio import ClusterClient
from casty_trio.sql import Outbox
from tests.helpers.run_results import keep, read
from tests.stores.postgres import postgres_server, query
from tests.tools.soak import node
from tests.tools.soak.growth import trends
from tests.tools.soak.load import TIMEOUT, Load
from tests.tools.soak.samples import INTERVAL, keep_sample, measure_tables, sample_process
from tests.workflows.fleet import Fleet

SAMPLES: Final = "samples.jsonl"
NODES: Final = 3
PATIENCE: Final = 300
"""Seconds for the replacement of a node, and for the tables to become empty."""

EMPTIED: Final = ("run", "journal", "run_event", "waiter", "outbox", "message", "event", "tag", "index")
FINAL_ROWS: Final = dict.fromkeys(EMPTIED, 0) | dict.fromkeys(("member", "worker", "writer"), NODES)
"""The rows that tables may have when all work has expired. This finds leaks that are too slow for a trend."""


class Soak(Fleet):
    def __init__(self, server: Any, folder: Path) -> None:
        super().__init__(server, folder, node, NODES)
        self.samples = folder / SAMPLES
        self.problems: list[str] = []
        self._numbers = count(1)

    def arguments(self, loop: str) -> list[str]:
        return [f"node-{next(self._numbers):02}-{loop}", str(self.samples), loop]

    async def deploy_regularly(self, seconds: float, interval: float) -> None:
        start = trio.current_time()
        for offset in takewhile(lambda offset: offset < seconds, count(interval, interval)):
            await trio.sleep_until(start + offset)
            for _ in range(NODES):
                with trio.fail_after(PATIENCE):
                    await self._replace_oldest()
            self.faults["deploys"] += 1
            print(f"deploy {self.faults['deploys']} took {trio.current_time() - start - offset:.0f} s", flush=True)

    async def _replace_oldest(self) -> None:
        old = self.nodes[0]
        children = psutil.Process(old.pid).children(recursive=True)
        old.terminate()
        if code := await old.wait():
            self.problems.append(f"a node has ended with the code {code}")
        self.nodes.remove(old)
        await self.start_nodes()
        _, alive = await trio.to_thread.run_sync(psutil.wait_procs, children, 10)
        self.problems += [f"{child} has outlived its node" for child in alive if child.status() != psutil.STATUS_ZOMBIE]

    async def sample_tables(self) -> None:
        while True:
            keep_sample(self.samples, "store", await trio.to_thread.run_sync(measure_tables, self.store))
            await trio.sleep(INTERVAL)

    async def print_samples(self) -> None:
        """Print the newest sample of each source once a minute. Reading the whole file would let this process grow."""
        async with await trio.open_file(self.samples) as file:
            for minute in count(1):
                await trio.sleep(60)
                newest = {each["source"]: each["values"] for each in map(json.loads, await file.readlines())}
                for source, values in sorted(newest.items()):
                    shown = (f"{value} {name}" for name, value in values.items() if value and not name.endswith("KiB"))
                    print(f"minute {minute}, {source}: {', '.join(shown)}", flush=True)

    async def wait_expired(self) -> None:
        deadline = trio.current_time() + PATIENCE
        while True:
            tables = await trio.to_thread.run_sync(measure_tables, self.store)
            left = {name: rows for name, limit in FINAL_ROWS.items() if (rows := tables[f"casty_{name} rows"]) > limit}
            if not left or trio.current_time() > deadline:
                self.problems += [f"casty_{name} keeps {rows} rows" for name, rows in left.items()]
                return
            await trio.sleep(INTERVAL)


async def run(soak: Soak, options: argparse.Namespace) -> None:
    seconds = 60 * options.minutes
    started = time.monotonic()
    async with (
        soak.running(),
        ClusterClient(system_name="soak", store=soak.store, settings=node.SETTINGS, connect_timeout=TIMEOUT) as client,
    ):
        load = Load(client, Outbox(soak.store))
        async with trio.open_nursery() as observers:
            observers.start_soon(sample_process, "client", soak.samples)
            observers.start_soon(soak.sample_tables)
            observers.start_soon(soak.print_samples)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(soak.deploy_regularly, seconds, 60 * options.deploy_minutes)
                await load.run(seconds, options.rate)
            observers.cancel_scope.cancel()
        keep(soak.samples, {"done": load.done | soak.faults})  # later samples are from idle nodes
        await client.schedules.pause("prune")
        planned = (time.monotonic() - started) / node.PRUNE_INTERVAL
        await soak.wait_expired()
        found = {name: balance.amount async for name, balance in client.find(node.Account)}
        found.update(query(soak.store, "SELECT name, amount FROM totals"))
        if not planned / 2 <= (scheduled := found.pop("scheduled", 0)) <= planned:  # it skips overlapping and missed times
            soak.problems.append(f"the schedule has run {scheduled} of {planned:.0f} times")
        soak.problems += ["a node has ended by itself" for each in soak.nodes if each.poll() is not None]
        keep(soak.samples, {"expected": load.expected, "found": found, "problems": soak.problems + load.failures})


def judge(lines: list[Any]) -> list[str]:
    """Print the trends and totals of a run, and return its problems."""
    found = list(trends(takewhile(lambda line: "source" in line, lines)))
    for source, group in groupby(found, lambda trend: trend.source):
        print(f"{source}: {', '.join(f'{each.name} {each.early:.0f} -> {each.late:.0f}' for each in group if each.late)}")
    judged = {each.source.partition("-")[0] for each in found} | {each.name for each in found}
    if missing := {"node", "client", "store", "casty_reply rows"} - judged:
        print(f"NOT JUDGED, because the run is too short: the growth of {', '.join(sorted(missing))}")
    problems = [f"{each.source}: {each.name} grow from {each.early:.0f} to {each.late:.0f}" for each in found if each.grows]
    result = {name: value for line in lines if "source" not in line for name, value in line.items()}
    if "found" not in result:
        return [*problems, "the run has not ended"]
    print(f"done: {result['done']}\ntotals: {result['found']}")
    for name in result["expected"] | result["found"]:
        amount = result["found"].get(name, 0)
        expected = result["expected"].get(name, 0)
        if amount != expected:
            problems.append(f"the total {name!r} is {amount} instead of {expected}")
    return [*problems, *result["problems"]]


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.tools.soak", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--deploy-minutes", type=float, default=10, help="the time between two deploys")
    parser.add_argument("--rate", type=float, default=1, help="rounds per second; each has about ten calls and jobs")
    parser.add_argument("--folder", type=Path, default=Path(".nox/results/soak"), help="for the samples and the log")
    parser.add_argument("--judge", action="store_true", help="only judge the samples in the folder")
    options = parser.parse_args()
    folder = options.folder.resolve()
    if not options.judge:
        signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # so the servers are stopped
        folder.mkdir(parents=True, exist_ok=True)
        with postgres_server(fsync=False) as server:
            soak = Soak(server, folder)
            for file in (soak.samples, soak.log):
                file.write_bytes(b"")
            os.environ["SOAK_DATABASE"] = soak.store  # for the nodes and their child processes
            query(soak.store, "CREATE TABLE totals (name text PRIMARY KEY, amount bigint)")
            trio.run(run, soak, options)
    problems = judge(read(folder / SAMPLES))
    print(*problems, "FAILED" if problems else "passed", sep="\n")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
