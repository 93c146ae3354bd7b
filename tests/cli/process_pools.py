"""A program whose steps and methods start processes."""

import multiprocessing
import signal

import anyio.to_thread

from casty_trio import Entity, Workflow, step


def add_in_processes(start_method: str) -> int:
    context = multiprocessing.get_context(start_method)
    process = context.Process(target=signal.pause)  # type: ignore[attr-defined]  # the stub lacks it for a variable name
    process.start()
    process.terminate()  # usually before the process has run its first line
    process.join(20)
    process.kill()
    assert process.exitcode == -signal.SIGTERM
    with context.Pool(1) as pool:
        return sum(pool.map(abs, [-1, -2]))


class Sum(Workflow[str, int]):
    @step
    def add(self, start_method: str) -> int:
        return add_in_processes(start_method)

    async def run(self, start_method: str) -> int:
        return await self.add(start_method)


class Adder(Entity[None]):
    async def add(self, start_method: str) -> int:
        if start_method == "fork":  # the step forks in another thread, and this forks in the main thread
            return add_in_processes(start_method)
        return await anyio.to_thread.run_sync(add_in_processes, start_method)
