"""The actor. The warehouse runs this class, and the office imports it for its proxies."""

from casty_trio import Actor

SYSTEM = "trade"


class Stock(Actor):
    def __init__(self) -> None:
        self._things: list[str] = []

    async def deliver(self, thing: str) -> None:
        self._things.append(thing)

    async def count(self) -> int:
        return len(self._things)

    async def close(self) -> None:
        self.ctx.stop(self)
