"""Calls to counters in an actor of Ray. They are in memory only: Ray stores nothing, and has no idempotency keys.

python -m tests.tools.bench.programs.calls_ray

One actor holds all counters. Each actor of Ray is a process, so one for each counter is slower on a small machine.
"""

import asyncio
import importlib
import os
import tempfile
from collections import Counter
from typing import Any

from tests.tools.bench.programs.calls import measure_counters
from tests.tools.bench.programs.measuring import WARM_UP, Result, print_result

OBJECT_STORE_BYTES = 100 * 2**20


class Totals:
    def __init__(self) -> None:
        self._totals: Counter[str] = Counter()

    def add(self, name: str, amount: int) -> int:
        self._totals[name] += amount
        return self._totals[name]


async def measure(totals: Any) -> Result:
    async def add_one(name: str, key: str | None) -> int:
        return int(await totals.add.remote(name, 1))

    for _ in range(WARM_UP):  # until the processes of Ray have started
        await add_one("first", None)
    result = await measure_counters({"": add_one})
    return result | {"ask_per_s": result["call_per_s"], "ask_64_per_s": result["call_64_per_s"]}  # for the table of methods


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        # Ray reads these when it is imported. It writes into the home folder, and the last one keeps it on loopback.
        os.environ.update(HOME=folder, RAY_USAGE_STATS_ENABLED="0", RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")
        ray: Any = importlib.import_module("ray")  # type checkers may run without it
        with ray.init("local", include_dashboard=False, object_store_memory=OBJECT_STORE_BYTES, _temp_dir=folder):
            result = asyncio.run(measure(ray.remote(Totals).remote()))
    print_result(result)


if __name__ == "__main__":
    main()
