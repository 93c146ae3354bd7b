"""The entity. The node serves this class, and the client imports it for its proxy."""

from casty_trio import Entity

SYSTEM = "vault"


class Box(Entity[list[str]]):
    """The box of one owner. The state is the list of its things."""

    async def lock(self, thing: str) -> None:
        self.state.append(thing)

    async def look(self) -> list[str]:
        return self.state
