"""The actor and its service key. The nodes run this class, and the monitor imports it for its proxies."""

from casty_trio import Actor, Call, ServiceKey

SYSTEM = "chat"


class User(Actor):
    def __init__(self, name: str) -> None:
        self._name = name

    async def read(self, text: str) -> None:
        print(f"{self._name} reads: {text}", flush=True)

    async def leave(self) -> None:
        self.ctx.stop(self)  # also removes the user from the listings


USERS: ServiceKey[Call[User]] = ServiceKey("users")
