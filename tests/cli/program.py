"""Behaviours and start functions for the nodes of the command-line tests."""

import ctypes
import os
import sys
from dataclasses import dataclass

import anyio

from casty_trio import Actor, ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, ServiceKey

not_callable = 1


def echo(entity_id: str) -> Behavior[str]:
    return Behaviors.receive(lambda ctx, message: None)


@dataclass(frozen=True)
class Sum:
    """Requests the sum of some numbers."""

    numbers: tuple[int, ...]
    reply_to: ActorRef[dict[str, int]]


@dataclass(frozen=True)
class Note:
    """A string that the actor prints."""

    text: str


ADDERS: ServiceKey[Sum | Note] = ServiceKey("adders")


def adder(entity_id: str) -> Behavior[Sum | Note]:
    def receive(ctx: ActorContext[Sum | Note], message: Sum | Note) -> None:
        match message:
            case Sum(numbers, reply_to):
                reply_to.tell({entity_id: sum(numbers)})
            case Note(text):
                print(f"{entity_id} notes {text}", flush=True)

    return Behaviors.receive(receive)


def spawn_adder(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(adder, num_shards=3), "adder")
    desk = system.spawn(Behaviors.discoverable(adder("one"), key=ADDERS), "desk")
    system.client_receptionist().register_subscriber("notes", desk)


@dataclass(frozen=True)
class Count:
    """Increases a counter. The reply is its new value."""

    reply_to: ActorRef[int]


def counter(entity_id: str) -> Behavior[Count]:
    def on_command(ctx: ActorContext[Count], count: int, message: Count) -> int:
        message.reply_to.tell(count + 1)
        return count + 1

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


def spawn_counter(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(counter, num_shards=3), "counter")


def spawn_many_counters(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(counter, num_shards=20), "counter")


def spawn(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(echo, num_shards=2), "echo")


def print_loop(system: ClusteredActorSystem) -> None:
    print("the loop is", type(anyio.lowlevel.current_token().native_token).__module__.partition(".")[0], flush=True)


def hang_in_shutdown(system: ClusteredActorSystem) -> None:
    async def hang() -> None:
        print("the hook hangs", flush=True)
        await anyio.sleep_forever()

    system.on_shutdown("before-leave", hang)
    print("the hook is set", flush=True)


def connect(system: ClusteredActorSystem) -> None:
    raise ConnectionRefusedError("the database does not run")


async def wait_for_two(system: ClusteredActorSystem) -> None:
    await system.wait_for(2, timeout=30.0)
    print("two are up", flush=True)


@dataclass(frozen=True)
class Harm:
    """Blocks or ends the node, now or in a timer."""

    how: str
    reply_to: ActorRef[str] | None = None
    in_timer: bool = False


def harm(how: str) -> None:
    print(how, flush=True)
    if how == "exit":
        os._exit(3)
    if how == "hold the GIL":
        ctypes.PyDLL(None).sleep(600)
    if how == "wait for input":
        sys.stdin.readline()


def victim(entity_id: str) -> Behavior[Harm]:
    async def harm_in_task() -> None:
        harm("wait for input")

    def on_command(ctx: ActorContext[Harm], count: int, message: Harm) -> int | Behavior[Harm]:
        if message.how == "wait in a task":
            ctx.start_soon(harm_in_task)
            return Behaviors.same()
        if message.in_timer:
            ctx.timers.once("later", 0.2, Harm(message.how))
        else:
            harm(message.how)
        if message.reply_to is not None:
            message.reply_to.tell("survived")
        return count + 1

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


def spawn_victim(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(victim, num_shards=1), "victim")


class Room(Actor):
    async def name(self) -> str:
        return self.ctx.id


class RoomWithDatabase(Room):
    def __init__(self, database: object) -> None:
        self._database = database
