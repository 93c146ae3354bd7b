"""The entity. The node serves this class, and the client imports it for its proxies."""

from casty_trio import Entity

SYSTEM = "loyalty-cluster"


class Customer(Entity[int]):
    """A customer. The state is the number of points."""

    async def earn(self, points: int) -> None:
        self.state += points  # the call returns when the new state is stored

    async def points(self) -> int:
        return self.state
