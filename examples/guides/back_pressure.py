"""Back-pressure with a bounded mailbox: `send` waits for room, and `tell` drops messages if there is none."""

import os

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, Mailbox


def store(stored: list[int]) -> Behavior[int]:
    """Stores numbers more slowly than they are sent."""

    async def receive(ctx: ActorContext[int], number: int) -> Behavior[int]:
        await anyio.sleep(0.01)
        stored.append(number)
        return Behaviors.stopped() if number == -1 else Behaviors.same()

    return Behaviors.receive(receive)


async def feed(system: ActorSystem, ref: ActorRef[int]) -> int:
    """Send twenty numbers, and return the greatest number of queued messages."""
    most = 0
    for number in range(20):
        await ref.send(number)
        most = max(most, sum(each.queued for each in system.report().types))
    await ref.send(-1)
    await system.wait_stopped(ref)
    return most


async def main() -> None:
    async with ActorSystem("pipeline") as system:
        stored: list[int] = []
        ref = system.spawn(store(stored), "patient", mailbox=Mailbox(capacity=3))
        most = await feed(system, ref)
        print(f"send: {len(stored) - 1} of 20 arrived, in order: {stored[:-1] == list(range(20))}; at most {most} waited")

        for mailbox in (Mailbox(3, overflow="drop_new"), Mailbox(3, overflow="drop_oldest")):
            stored = []
            ref = system.spawn(store(stored), mailbox=mailbox)
            for number in range(20):
                ref.tell(number)
            await ref.send(-1)
            await system.wait_stopped(ref)
            print(f"tell, {mailbox.overflow}: {stored[:-1]}")
        print(f"{system.report().dead_letters} dead letters")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
