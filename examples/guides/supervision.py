"""A supervision strategy that selects one of four directives, depending on the exception."""

import logging
import os

import anyio

from casty_trio import Actor, ActorSystem, Backoff, Directive, OneForOneStrategy
from casty_trio.errors import ActorFailedError

logging.getLogger("casty_trio").addHandler(logging.NullHandler())  # hides the tracebacks of failures


class Worker(Actor):
    def __init__(self) -> None:
        self._done = 0

    async def work(self, job: str) -> int:
        """Do a job, and return the number of jobs that this object has done."""
        match job:
            case "typo":
                raise LookupError("no such job")
            case "leak":
                raise ValueError("the state cannot be trusted any more")
            case "fire":
                raise RuntimeError("nothing is left to work with")
            case "strike":
                raise PermissionError("that is for somebody else to decide")
            case _:
                self._done += 1
                return self._done


def decide(failure: Exception) -> Directive:
    match failure:
        case LookupError():
            return Directive.resume  # only this call fails, and the attributes stay
        case ValueError():
            return Directive.restart  # replace the object with a new one
        case PermissionError():
            return Directive.escalate  # let the parent fail instead
        case _:
            return Directive.stop


async def start_worker(system: ActorSystem) -> Worker:
    strategy = OneForOneStrategy(max_restarts=3, within=60.0, backoff=Backoff(0.01, 0.1), decider=decide)
    return await system.start(Worker, name="worker", strategy=strategy)


async def main() -> None:
    async with ActorSystem("supervision") as system:
        worker = await start_worker(system)
        for job in ("sweep", "wash", "typo", "iron", "leak", "sweep", "fire"):
            try:
                print(f"{job}: {await worker.work(job)}")
            except ActorFailedError as error:
                print(f"{job}: {error.__cause__!r}")
        await system.wait_stopped(worker)
        print("The worker has stopped")

    try:
        async with ActorSystem("escalation") as system:
            worker = await start_worker(system)
            system.tell(worker.work, "strike")
            await anyio.sleep_forever()
    except PermissionError as error:
        print(f"The block raised: {error!r} ({error.__notes__[0]})")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
