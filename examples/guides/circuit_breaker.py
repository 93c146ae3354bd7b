"""A circuit breaker: its rules are in an immutable value, and the state of the actor is the current value."""

import os
from dataclasses import dataclass, replace

import anyio

from casty_trio import Actor, ActorSystem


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


class Gateway(Actor):
    def __init__(self, breaker: Breaker) -> None:
        self._breaker = breaker

    async def call_service(self, *, healthy: bool) -> str:
        """Pretend to call a service, which fails unless it is ``healthy``."""
        now = anyio.current_time()
        if not self._breaker.allows(now):
            return "circuit open"
        if not healthy:
            self._breaker = self._breaker.failed(now)
            return "service error"
        self._breaker = self._breaker.succeeded()
        return "ok"

    async def state(self) -> str:
        return "closed" if self._breaker.opened_at is None else "open"


async def main() -> None:
    async with ActorSystem("gateway") as system:
        gateway = await system.start(Gateway, Breaker(rest=1))

        for _ in range(3):
            print(await gateway.call_service(healthy=False))
        print(f"state: {await gateway.state()}")
        print(await gateway.call_service(healthy=True))
        await anyio.sleep(1.1)
        print(await gateway.call_service(healthy=True))
        print(f"state: {await gateway.state()}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
