"""A module that the command ``node`` serves as a whole. It also has members that a node must leave alone."""

from typing import TypeVar

from casty_trio import Entity, Workflow, job

S = TypeVar("S")


class Mailbox(Entity[S]):
    """A base class, which has no state yet."""


class Mailing(Workflow[str, str]):
    """A base class, which has no ``run`` yet."""


class Inbox(Mailbox[list[str]]):
    async def add(self, text: str) -> int:
        self.state.append(text)
        return len(self.state)


class Campaign(Mailing):
    async def run(self, address: str) -> str:
        return await self.ctx.child(send, send.arguments(address))


@job
def send(address: str) -> str:
    return f"sent to {address}"


send_mail = send
