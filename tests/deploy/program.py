"""The program of the nodes in which the tests cause incidents. An incident lasts while a file exists."""

from dataclasses import dataclass

import anyio

from casty_trio import (
    Actor,
    ActorContext,
    Behavior,
    Behaviors,
    Call,
    ClusteredActorSystem,
    Entity,
    Queue,
    Workflow,
    job,
    reentrant,
)


@dataclass
class Count:
    value: int = 0


class Till(Entity[Count], num_shards=12, timeout=600):
    async def add(self) -> None:
        self.state.value += 1

    async def fail(self) -> None:
        raise ValueError("a bug")

    async def hang(self, file: str) -> None:
        while await anyio.Path(file).exists():  # noqa: ASYNC110 - another process deletes it
            await anyio.sleep(0.1)


class Printer(Actor):
    async def print(self) -> None:
        raise ConnectionError("the printer is gone")

    @reentrant(limit=2)
    async def scan(self, file: str) -> None:
        while await anyio.Path(file).exists():  # noqa: ASYNC110 - another process deletes it
            await anyio.sleep(0.1)


def printer(entity_id: str) -> Behavior[Call[Printer]]:
    return Behaviors.of(Printer)


class Refund(Workflow[None, None], queue=Queue(limit=1, limit_per_key=1)):
    """A node has the metrics of workflows and queues only if it serves some."""

    async def run(self, _: None) -> None:
        raise ValueError("a bug")


@job(attempts=1)
async def send_receipt(*, fails: bool) -> None:
    if fails:
        raise ConnectionError("no mail server")


@job(attempts=1)
async def back_up(file: str) -> None:
    if await anyio.Path(file).exists():
        raise OSError("no space left on device")


@dataclass(frozen=True)
class Mail:
    file: str


def mailer(entity_id: str) -> Behavior[Mail]:
    is_slow = True

    async def receive(ctx: ActorContext[Mail], mail: Mail) -> Behavior[Mail]:
        nonlocal is_slow
        is_slow = is_slow and await anyio.Path(mail.file).exists()
        if is_slow:
            await anyio.sleep(0.1)
        return Behaviors.same()

    return Behaviors.receive(receive)


def start(system: ClusteredActorSystem) -> None:
    system.serve(Till)
    system.serve(Refund)
    system.spawn(Behaviors.sharded(mailer, num_shards=12), "mailer")
    system.spawn(Behaviors.sharded(printer, num_shards=3), "printer")
    system.serve(send_receipt)
    system.serve(back_up)
    system.spawn(Behaviors.singleton(mailer("newsletter")), "newsletter")
