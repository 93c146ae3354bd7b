"""A chat room, which runs on the nodes. See README.md."""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from copy import deepcopy
from dataclasses import dataclass, field, replace

import anyio

from casty_trio import (
    Actor,
    ApplicationError,
    Behaviors,
    Carried,
    ClusteredActorSystem,
    IncomingCall,
    Passivation,
    Topic,
    idempotent,
    kept,
    middleware,
    reentrant,
)

HISTORY = 100  # a room keeps so many messages, and so many ids for each of so many users
HEARTBEAT = 2  # seconds between the visits of a connection; the page suspects an outage after 5
ABSENCE = 45  # seconds without a visit, after which it counts as gone; more than the recovery from a crash takes


@dataclass(frozen=True)
class Caller:
    tenant: str
    user: str


CALLER = Carried("caller", Caller)


class Refused(ApplicationError):
    pass


@dataclass
class Message:
    id: str
    author: str
    text: str = ""
    done: bool = True


@dataclass
class State:
    version: int = 0
    messages: list[Message] = field(default_factory=list[Message])
    online: dict[str, str] = field(default_factory=dict[str, str])  # the user of each connection
    posted: dict[str, list[str]] = field(default_factory=dict[str, list[str]])  # the ids of each user's last posts


@dataclass
class Change:
    version: int
    part: Message | None  # a new message, or further text for the message with this id
    online: list[str] | None


def changes_of(room_id: str) -> Topic[Change]:
    return Topic(f"rooms/{room_id}")


class Room(Actor):
    """Its id is TENANT/NAME. It shows nothing before it is saved, so a crash takes back nothing that a user has seen."""

    state = kept(State)

    def __init__(self) -> None:
        self._lock = anyio.Lock()  # held from a change to its publication, because answers run beside the other methods

    @middleware
    async def _own_tenant(self, call: IncomingCall) -> None:
        if CALLER.get().tenant != self.ctx.id.partition("/")[0]:
            raise Refused("This room belongs to another tenant.")

    @idempotent
    async def snapshot(self) -> State:
        async with self._lock:
            return deepcopy(replace(self.state, posted={}))

    @idempotent
    async def post(self, post_id: str, text: str) -> None:
        """Return when the post is stored. The sender chooses its id, and may repeat it."""
        user = CALLER.get().user
        message = Message(f"{user}/{post_id}", user, text)
        async with self._lock:
            posted = self.state.posted
            if post_id in posted.get(user, []):  # its message may be gone, if others have written much during an outage
                return
            posted[user] = [*posted.pop(user, []), post_id][-HISTORY:]
            if len(posted) > HISTORY:
                del posted[next(iter(posted))]  # the user who has been silent longest
            if text.endswith(("?", "\N{ARABIC QUESTION MARK}", "\N{FULLWIDTH QUESTION MARK}")):
                # The timer is saved together with the question.
                answer_id = f"bot/{message.id}"
                self.ctx.schedule_kept(answer_id, 0, self._answer, answer_id, text)
            await self._write(message)

    @idempotent
    async def visit(self, connection: str) -> None:
        """Show the caller as online. If its gateway crashes, the timer ends that."""
        self.ctx.schedule_kept(f"visit/{connection}", ABSENCE, self.leave, connection)
        async with self._lock:
            if connection not in self.state.online:
                self.state.online[connection] = CALLER.get().user
                await self._commit(online=list(self.state.online.values()))

    async def leave(self, connection: str) -> None:
        self.ctx.unschedule(f"visit/{connection}")
        async with self._lock:
            self.state.online.pop(connection, None)
            await self._commit(online=list(self.state.online.values()))

    @reentrant
    async def _answer(self, answer_id: str, question: str) -> None:
        """Its timer stays in the store until this returns. So after a deploy or a crash, it continues the saved text."""
        saved = self._find(answer_id)
        if saved and saved.done:  # a crash came between the last token and the end of the timer
            return
        async with aclosing(generate(question, saved.text if saved else "")) as tokens:
            async for token in tokens:
                async with self._lock:
                    await self._write(Message(answer_id, "bot", token, done=False))
        async with self._lock:
            await self._write(Message(answer_id, "bot", done=True))

    def _find(self, message_id: str) -> Message | None:
        return next((message for message in self.state.messages if message.id == message_id), None)

    async def _write(self, part: Message) -> None:
        messages = self.state.messages
        if message := self._find(part.id):
            message.text += part.text
            message.done = part.done
        else:
            messages.append(deepcopy(part))
            messages[:-HISTORY] = [old for old in messages[:-HISTORY] if not old.done]
        await self._commit(part=part)

    async def _commit(self, *, part: Message | None = None, online: list[str] | None = None) -> None:
        self.state.version += 1
        await self.ctx.save()
        self.ctx.system.pubsub.publish(changes_of(self.ctx.id), Change(self.state.version, part, online))


async def generate(question: str, beginning: str) -> AsyncGenerator[str]:
    """Stands in for a language model that continues the beginning of its answer. It can only count."""
    number = re.search(r"\d{1,3}", question)
    for token in range(len(beginning.split()), int(number[0]) if number else 20):
        await anyio.sleep(0.1)
        yield f"{token + 1} "


def start(node: ClusteredActorSystem) -> None:
    node.spawn(Behaviors.sharded(Room, passivation=Passivation(idle=120)))
    node.client_receptionist().register_topic("rooms/", Change, prefix=True)
