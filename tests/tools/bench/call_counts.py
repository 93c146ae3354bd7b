"""Counts the Python calls and the round trips to the store of common operations, and records them in call_counts.json.

python -m tests.tools.bench.call_counts

The operations run in the simulator, so the machine and its load have no effect. Only the functions of casty_trio count,
on both sides of the network, and each only when it starts. So the counts do not depend on the code of Trio, or on how
often a coroutine is resumed.
"""

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dis import opmap
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TypeVar

from casty_trio import Actor, ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, Queue, Workflow, job, step
from casty_trio._stores.sqlite.database import Database
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.tools.bench.programs import calls_casty_trio, counting, workflows
from tests.tools.bench.programs.measuring import WORKFLOW_STEPS, check
from tests.tools.bench.runner import ROOT

T = TypeVar("T")

Operation = Callable[[int], Awaitable[object]]
"""An operation whose calls are counted. Its argument is the number of the repetition."""

Counts = dict[str, dict[str, float]]
"""For each measure, such as "local ask: Python calls", the calls of each function in one operation."""

RECORD = Path(__file__).with_suffix(".json")
COMMAND = "python -m tests.tools.bench.call_counts"
MAX_RISE = 0.05
MAX_FALL = 0.10
"""The tolerance for a count below its record. A larger gap would hide the next increase."""

SEED = 1
WARM_UP = 5
REPETITIONS = 20
FUNCTIONS_SHOWN = 20
NO_CALLS = ("__annotate__",)
"""The code names of functions that only Python calls, to evaluate annotations."""


class Job(Workflow[int, int], queue=Queue(limit=10)):
    @step()
    async def increment(self, number: int) -> int:
        return number + 1

    async def run(self, number: int) -> int:
        return await self.increment(number)


@job
async def increment(number: int) -> int:
    return number + 1


def local_ask(node: ClusteredActorSystem, client: ClusterClient) -> Operation:
    ref = node.spawn(counting.counter("local"))
    return lambda _: node.ask(ref, counting.Get)


class Tally(Actor):
    def __init__(self) -> None:
        self.total = 0

    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total


def method_calls(told: int, node: ClusteredActorSystem, client: ClusterClient) -> Operation:
    tally = node.proxy(Tally, node.spawn(Behaviors.of(Tally)))

    async def run(_: int) -> None:
        for _ in range(told):
            node.tell(tally.add, 1)
        await tally.add(1)

    return run


def sharded_method_calls(told: int, is_remote: bool, node: ClusteredActorSystem, client: ClusterClient) -> Operation:
    node.spawn(Behaviors.sharded(Tally))
    caller = client if is_remote else node
    tally = caller.proxy(Tally, "a")

    async def run(_: int) -> None:
        for _ in range(told):
            caller.tell(tally.add, 1)
        await tally.add(1)

    return run


def remote_ask(node: ClusteredActorSystem, client: ClusterClient) -> Operation:
    ref: ActorRef[counting.Message] = client.entity_ref(counting.SHARD_TYPE, "a")
    return lambda _: client.ask(ref, counting.Get)


def entity_call(node: ClusteredActorSystem, client: ClusterClient) -> Operation:
    return lambda _: client.entity(calls_casty_trio.Counter, "a").add(1)


def workflow(cls: type[Workflow[int, int]], steps: int, node: ClusteredActorSystem, client: ClusterClient) -> Operation:
    async def run(number: int) -> None:
        handle = client.workflow(cls, f"workflow-{number}")
        await handle.start(0)
        check(await handle.result(), steps)

    return run


def function_job(node: ClusteredActorSystem, client: ClusterClient) -> Operation:
    node.serve(increment)

    async def run(number: int) -> None:
        handle = await client.job(increment).start(number)
        check(await handle.result(), number + 1)

    return run


OPERATIONS: dict[str, Callable[[ClusteredActorSystem, ClusterClient], Operation]] = {
    "local ask": local_ask,
    "awaited method": partial(method_calls, 0),
    "100 told methods": partial(method_calls, 100),
    "sharded method on its node": partial(sharded_method_calls, 0, False),
    "100 told sharded methods on their node": partial(sharded_method_calls, 100, False),
    "sharded method from a client": partial(sharded_method_calls, 0, True),
    "remote ask": remote_ask,
    "call of an entity": entity_call,
    "workflow": partial(workflow, workflows.Steps, WORKFLOW_STEPS),
    "queued job": partial(workflow, Job, 1),
    "function job": function_job,
}


class CountingStore(MemoryStore):
    """A store that counts its round trips by method. Calls between its own methods do not count."""

    def __init__(self) -> None:
        super().__init__()
        self.round_trips = Counter[str]()

    async def _run(self, work: Callable[[Database], T]) -> T:
        frame = sys._getframe()
        while frame.f_back is not None and frame.f_back.f_locals.get("self") in (self, self.runs):
            frame = frame.f_back
        self.round_trips[frame.f_code.co_name] += 1
        return await super()._run(work)


@contextmanager
def counted_calls() -> Iterator[Counter[str]]:
    """Count the calls of each function of the package during the block, except those of the simulator."""
    calls = Counter[str]()

    def on_event(frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        if module.startswith("casty_trio.") and not module.startswith("casty_trio.testing") and code.co_name not in NO_CALLS:
            operation, argument = code.co_code[frame.f_lasti : frame.f_lasti + 2]
            if operation == opmap["RESUME"] and argument & 3 == 0:  # the two bits are 0 at the start of a function
                calls[f"{module.removeprefix('casty_trio.')}.{code.co_qualname}"] += 1

    sys.setprofile(on_event)
    try:
        yield calls
    finally:
        sys.setprofile(None)


@asynccontextmanager
async def open_cluster(sim: Simulation, store: MemoryStore) -> AsyncIterator[tuple[ClusteredActorSystem, ClusterClient]]:
    """A node that serves all operations, and its client."""
    env = sim.env("node")
    env.check_serialization = False  # as outside of simulations
    async with ClusteredActorSystem("bench", "node", 2552, "node", store=store, env=env, insecure=True) as node:
        node.spawn(Behaviors.sharded(counting.counter), counting.SHARD_TYPE)
        node.serve(calls_casty_trio.Counter)
        node.serve(workflows.Steps)
        node.serve(Job)
        await node.wait_for(1)
        async with ClusterClient([("node", 2552)], "bench", env=sim.env("client")) as client:
            yield node, client


async def count_operation(name: str, sim: Simulation) -> Counts:
    """Repeat an operation with one caller, on a new node."""
    store = CountingStore()
    async with open_cluster(sim, store) as (node, client):
        operation = OPERATIONS[name](node, client)
        for number in range(WARM_UP):
            await operation(number)
        store.round_trips.clear()
        with counted_calls() as calls:
            for number in range(WARM_UP, WARM_UP + REPETITIONS):
                await operation(number)
        return {
            f"{name}: {measure}": {function: count / REPETITIONS for function, count in sorted(counts.items())}
            for measure, counts in (("Python calls", calls), ("round trips to the store", store.round_trips))
        }


def print_counts(*names: str) -> None:
    """Print the counts of these operations as JSON; by default those of all."""
    counts: Counts = {}
    for name in names or OPERATIONS:
        counts |= simulate(partial(count_operation, name), SEED).value
    print(json.dumps(counts))


def count(*names: str, prelude: str = "") -> Counts:
    """Count in a new process, so that caches, tracing and settings of this one have no effect. It runs ``prelude`` first."""
    program = f"{prelude}\nfrom tests.tools.bench.call_counts import print_counts\nprint_counts(*{names!r})"
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("CASTY_", "OTEL_"))}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=variables | {"PYTHONHASHSEED": "0"})
    counts: Counts = json.loads(output)
    return counts


def recorded() -> Counts:
    counts: Counts = json.loads(RECORD.read_text(encoding="utf-8"))
    return counts


def changed_functions(old: Mapping[str, float], new: Mapping[str, float], sign: int) -> list[str]:
    """A line for each function that has grown, or shrunk if ``sign`` is -1. The largest changes come first."""
    changes = {name: sign * (new.get(name, 0) - old.get(name, 0)) for name in sorted({*old, *new})}
    names = sorted((name for name in changes if changes[name] > 0), key=lambda name: -changes[name])
    lines = [f"  {name}: {old.get(name, 0):g} -> {new.get(name, 0):g}" for name in names[:FUNCTIONS_SHOWN]]
    return lines + [f"  ... and {len(names) - FUNCTIONS_SHOWN} more"] * (len(names) > FUNCTIONS_SHOWN)


def check_counts(counts: Counts, record: Counts) -> None:
    """Compare counts with their record.

    Raises:
        AssertionError: a count is too far above or below the recorded one.
    """
    lines: list[str] = []
    for measure, new in counts.items():
        old = record.get(measure, {})
        before, now = sum(old.values()), sum(new.values())
        if now > before * (1 + MAX_RISE):
            lines.append(f"{measure} rose from {before:g} to {now:g}, by more than {MAX_RISE:.0%}. These have grown:")
            lines += changed_functions(old, new, 1)
        elif now < before * (1 - MAX_FALL):
            lines.append(f"{measure} fell from {before:g} to {now:g}, so the record would hide a rise. These have shrunk:")
            lines += changed_functions(old, new, -1)
    if lines:
        raise AssertionError("\n".join([*lines, f"If this is intended, run `{COMMAND}`, and commit {RECORD.name}."]))


def main() -> None:
    old, new = recorded(), count()
    RECORD.write_text(json.dumps(new, indent=2) + "\n", encoding="utf-8")
    for measure, functions in new.items():
        print(f"{measure}: {sum(old.get(measure, {}).values()):g} -> {sum(functions.values()):g}")


if __name__ == "__main__":
    main()
