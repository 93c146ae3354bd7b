"""A job that runs at regular times, also after restarts. Every node starts it, and it runs on one of them."""

import os
import tempfile
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem

INTERVAL = 1.0
"""Seconds between two runs. For a job that runs every day, calculate the seconds until the next run."""

PATIENCE = 5.0
"""Seconds until a job that is not done is repeated. A real job needs more time, such as ten minutes."""


@dataclass(frozen=True)
class Start:
    """Sent by each node when it starts. Only the first one has an effect."""


@dataclass(frozen=True)
class Run:
    """Sent by the timer."""


@dataclass(frozen=True)
class Done:
    """The job has ended."""


JobMessage = Start | Run | Done

has_run = {2: anyio.Event(), 4: anyio.Event()}  # this program stops its node after these runs


async def write_report(name: str, run: int) -> None:
    """The job. If its node crashes, it may run twice."""
    print(f"{name}: run {run}")
    if run in has_run:
        has_run[run].set()


def job(name: str) -> Behavior[JobMessage]:
    def on_command(ctx: ActorContext[JobMessage], runs: int | None, message: JobMessage) -> int | Behavior[JobMessage]:
        if isinstance(message, Run):
            ctx.timers.once("next", PATIENCE, Run())  # repeats the job, unless it is done by then
            ctx.pipe_to_self(write_report(name, (runs or 0) + 1), mapper=lambda _: Done())
        elif isinstance(message, Done) or runs is None:
            ctx.timers.once("next", INTERVAL, Run())  # stored together with the state
            return 0 if runs is None else runs + 1
        return Behaviors.same()

    return Behaviors.durable_state(initial_state=None, on_command=on_command)


async def run_node(folder: Path, last_run: int) -> None:
    async with ClusteredActorSystem("shop", store=folder / "state.db") as system:
        system.spawn(Behaviors.sharded(job, num_shards=1), "job")
        report: ActorRef[JobMessage] = system.entity_ref("job", "sales report")
        report.tell(Start())
        await has_run[last_run].wait()


async def main(folder: Path) -> None:
    await run_node(folder, 2)
    print("── After a restart ──")
    await run_node(folder, 4)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place), backend=loop)
