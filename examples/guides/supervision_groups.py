"""Strategies for groups of actors (one for one, rest for one, all for one), and a failure that is escalated."""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass

import anyio

import casty_trio as casty
from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, Directive

logging.getLogger("casty_trio").addHandler(logging.NullHandler())  # hides the tracebacks of failures


@dataclass(frozen=True)
class GetCount:
    reply_to: ActorRef[int]


Msg = str | GetCount


def worker(count: int = 0) -> Behavior[Msg]:
    """Counts the messages since its last start."""

    def receive(ctx: ActorContext[Msg], msg: Msg) -> Behavior[Msg]:
        match msg:
            case "boom":
                raise ValueError("boom")
            case GetCount(reply_to):
                reply_to.tell(count)
                return Behaviors.same()
            case _:
                return worker(count + 1)

    return Behaviors.receive(receive)


async def show(system: ActorSystem, strategy: casty.SupervisionStrategy) -> None:
    """Start three workers with a common strategy, let the second one fail, and print their counts."""
    team = {name: system.spawn(Behaviors.supervise(worker(), strategy)) for name in ("task-a", "task-b", "task-c")}
    for ref in team.values():
        ref.tell("something")
        await system.ask(ref, GetCount)  # wait until the message is handled
    team["task-b"].tell("boom")
    await system.ask(team["task-b"], GetCount)  # wait until the failure is handled
    counts = [f"{name} {await system.ask(ref, GetCount)}" for name, ref in team.items()]
    print(f"{type(strategy).__name__}: {', '.join(counts)}")


def manager() -> Behavior[Msg]:
    """Forwards its messages to a child, whose failures are escalated to it."""

    def setup(ctx: ActorContext[Msg]) -> Behavior[Msg]:
        print("The manager starts")
        escalate = casty.OneForOneStrategy(decider=lambda failure: Directive.escalate)
        child = ctx.spawn(Behaviors.supervise(worker(), escalate), "worker")
        return Behaviors.receive(lambda ctx, msg: child.tell(msg))

    return Behaviors.supervise(Behaviors.setup(setup), casty.OneForOneStrategy())


async def main() -> None:
    async with ActorSystem("groups") as system:
        await show(system, casty.OneForOneStrategy())
        await show(system, casty.RestForOneStrategy())
        await show(system, casty.AllForOneStrategy())

        ref = system.spawn(manager(), "manager")
        async with system.events(casty.events.ActorRestarted) as restarts:
            for text in ("something", "boom"):
                ref.tell(text)
            await anext(restarts)
        print(f"Its new worker has counted to {await system.ask(ref, GetCount)}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
