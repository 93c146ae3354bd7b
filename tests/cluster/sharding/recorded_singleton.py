"""A singleton that records its messages, and the nodes on which it runs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem

Ctx = ActorContext[Any]


@dataclass(frozen=True)
class Note:
    """Makes the singleton record sender and number, after `work` seconds."""

    sender: str
    number: int
    work: float = 0.0


@dataclass(frozen=True)
class GetNode:
    """Requests the id of the node on which the singleton runs."""

    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Close:
    """The stop message."""


Msg = Note | GetNode | Close


class Log:
    """A record of the singleton on all nodes.

    Attributes:
        lines: node, sender and number of each note.
        homes: the nodes on which the singleton has started, in order.
        running: the nodes on which it runs now.
        closed: the nodes on which it has received the stop message.
        most: the highest number of nodes on which it ran at the same time.

    Parameters:
        linger: seconds for which it handles the stop message.
        stop_time: seconds that its `post_stop` hook takes.
    """

    def __init__(self, linger: float = 0.0, stop_time: float = 0.0) -> None:
        self.lines: list[tuple[str, str, int]] = []
        self.homes: list[str] = []
        self.running: list[str] = []
        self.closed: list[str] = []
        self.most = 0
        self.linger = linger
        self.stop_time = stop_time

    def of(self, sender: str) -> list[int]:
        """The numbers in the notes of one sender, in the order in which they were handled."""
        return [number for _, each, number in self.lines if each == sender]

    def behavior(self, node: str) -> Behavior[Msg]:
        """The singleton on one node."""

        def start(_: Ctx) -> None:
            self.homes.append(node)
            self.running.append(node)
            self.most = max(self.most, len(self.running))

        async def stop(_: Ctx) -> None:
            if self.stop_time:
                with trio.CancelScope(shield=True):  # so that the actor outlasts the membership of a node that is down
                    await trio.sleep(self.stop_time)
            self.running.remove(node)

        async def receive(ctx: Ctx, message: Msg) -> Behavior[Msg]:
            match message:
                case Note(sender, number, work):
                    if work:
                        await trio.sleep(work)
                    self.lines.append((node, sender, number))
                case GetNode(reply_to):
                    reply_to.tell(node)
                case Close():
                    self.closed.append(node)
                    await trio.sleep(self.linger)
                    return Behaviors.stopped()
            return Behaviors.same()

        return Behaviors.with_lifecycle(Behaviors.receive(receive), pre_start=start, post_stop=stop)

    def on_start(self, refs: dict[str, ActorRef[Msg]], **singleton: Any) -> Callable[[ClusteredActorSystem], None]:
        """A function that spawns the singleton on a new node, and adds its ref to `refs`."""

        def spawn(system: ClusteredActorSystem) -> None:
            behavior = Behaviors.singleton(self.behavior(system.node_id), **singleton)
            refs[system.node_id] = system.spawn(behavior, "boss")

        return spawn
