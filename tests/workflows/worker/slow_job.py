"""A workflow for real nodes. Its step writes into a folder, and ends when a file appears there."""

import os
import time
from pathlib import Path

from casty_trio import Workflow, step


class SlowJob(Workflow[tuple[str, float], None]):
    @step(limit_per_node=4)
    def work(self, folder: str, seconds: float) -> None:
        Path(folder, f"{self.ctx.id}-{os.getpid()}-{time.time_ns()}.started").touch()
        time.sleep(seconds)
        while not Path(folder, f"{os.getpid()}.may-end").exists():
            time.sleep(0.05)

    async def run(self, argument: tuple[str, float]) -> None:
        await self.work(*argument)
