"""A circuit breaker: its rules are in an immutable value, and the state of the actor is the current value."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors


@dataclass(frozen=True)
class Breaker:
    """Allows calls until too many have failed in a row, and one call again after ``rest`` seconds."""

    limit: int = 3
    rest: float = 30.0
    failures: int = 0
    opened_at: float | None = None

    def allows(self, now: float) -> bool:
        return self.opened_at is None or now >= self.opened_at + self.rest

    def succeeded(self) -> Breaker:
        return replace(self, failures=0, opened_at=None)

    def failed(self, now: float) -> Breaker:
        failures = self.failures + 1
        return replace(self, failures=failures, opened_at=now if failures >= self.limit else None)


@dataclass(frozen=True)
class Call:
    healthy: bool  # whether the call succeeds
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class GetState:
    reply_to: ActorRef[str]


GateMsg = Call | GetState


def gateway(breaker: Breaker) -> Behavior[GateMsg]:
    def receive(ctx: ActorContext[GateMsg], msg: GateMsg) -> Behavior[GateMsg]:
        now = anyio.current_time()
        match msg:
            case Call(reply_to=reply_to) if not breaker.allows(now):
                reply_to.tell("circuit open")
                return Behaviors.same()
            case Call(healthy, reply_to):
                reply_to.tell("ok" if healthy else "service error")
                return gateway(breaker.succeeded() if healthy else breaker.failed(now))
            case GetState(reply_to):
                reply_to.tell("closed" if breaker.opened_at is None else "open")
                return Behaviors.same()

    return Behaviors.receive(receive)


async def main() -> None:
    async with ActorSystem("gateway") as system:
        ref = system.spawn(gateway(Breaker(rest=1)), "gateway")

        for _ in range(3):
            print(await system.ask(ref, Call, False))
        print(f"state: {await system.ask(ref, GetState)}")
        print(await system.ask(ref, Call, True))
        await anyio.sleep(1.1)
        print(await system.ask(ref, Call, True))
        print(f"state: {await system.ask(ref, GetState)}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
