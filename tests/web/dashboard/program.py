"""The entities that the tests of the dashboard look at."""

from dataclasses import dataclass, field

import anyio

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, Passivation

HOSTILE_IDS = {  # each id, and the text that a page shows for it
    "<script>alert(1)</script>": "<script>alert(1)</script>",
    "\"'><img src=//example.com/x onerror=alert(1)>": "\"'><img src=//example.com/x onerror=alert(1)>",
    "{{ 7 * 7 }}&amp;": "{{ 7 * 7 }}&amp;",
    "a/b//c/": "a/b//c/",
    "..": "..",
    "../../metrics": "../../metrics",
    "100%2F%": "100%2F%",
    "a?type=b&id=c+d#e": "a?type=b&id=c+d#e",
    "one\ntwo\t\x1b[31m": r"one\ntwo\t\x1b[31m",
    "\u202egpj.exe": r"\u202egpj.exe",
    "שלום 1": "שלום 1",
    "x" * 1000: "x" * 1000,
}


@dataclass
class Lines:
    lines: list[str] = field(default_factory=list)


@dataclass
class Written:
    line: str


class NotWelcomeError(ApplicationError):
    pass


class Note(Entity[Lines], num_shards=12, timeout=3600, passivation=Passivation(idle=3600, limit=100_000)):
    async def write(self, line: str) -> None:
        self.state.lines.append(line)
        self.ctx.emit(Written(line))
        self.ctx.schedule("reminder", 7200, self.write, line)

    async def add(self, line: str) -> None:
        self.state.lines.append(line)

    async def read(self) -> int:
        return len(self.state.lines)

    async def hang(self) -> None:
        await anyio.sleep_forever()

    async def ponder(self) -> None:
        await anyio.sleep(0.9)

    async def fail(self, text: str) -> None:
        raise ValueError(text)

    async def trouble(self, other: str, text: str) -> None:
        """The tell keeps failing."""
        self.ctx.tell(self.ctx.entity(Note, other).fail, text)

    async def invite(self, other: str) -> None:
        """The tell is set aside, unless the other note has a line."""
        self.ctx.tell(self.ctx.entity(Note, other).welcome, self.ctx.id)

    async def welcome(self, guest: str) -> None:
        if not self.state.lines:
            raise NotWelcomeError(guest)
        self.state.lines.append(f"welcome, {guest}")


class Memo(Note):
    """A second type, whose ids may be those of notes."""


def serve_with_memos(system: ClusteredActorSystem) -> None:
    system.serve(Note)
    system.serve(Memo)
