"""Printers register with the receptionist. A display subscribes to their listing, and the program finds one to print a page.

In a cluster, the same messages also find the printers of other nodes.
"""

import os
from dataclasses import dataclass

import anyio
from anyio.streams.memory import MemoryObjectSendStream

from casty_trio import (
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    Find,
    Listing,
    Register,
    ServiceKey,
    Subscribe,
)


@dataclass(frozen=True)
class PrintPage:
    title: str
    reply_to: ActorRef[str]


PRINTERS: ServiceKey[PrintPage] = ServiceKey("printers")


def printer(room: str) -> Behavior[PrintPage]:
    def receive(ctx: ActorContext[PrintPage], page: PrintPage) -> Behavior[PrintPage]:
        page.reply_to.tell(f"{page.title} is printed in the {room}")
        return Behaviors.same()

    return Behaviors.receive(receive)


def display(lines: MemoryObjectSendStream[str]) -> Behavior[Listing[PrintPage]]:
    async def receive(ctx: ActorContext[Listing[PrintPage]], listing: Listing[PrintPage]) -> Behavior[Listing[PrintPage]]:
        await lines.send(f"printers online: {len(listing.instances)}")
        return Behaviors.same()

    return Behaviors.receive(receive)


async def main() -> None:
    # The program waits for each line of the display, so that the output is in order.
    sender, lines = anyio.create_memory_object_stream[str](10)
    async with sender, lines, ActorSystem() as system:
        # A subscriber gets the current listing, and then a new one after each change.
        system.receptionist.tell(Subscribe(PRINTERS, reply_to=system.spawn(display(sender))))
        print(await lines.receive())

        for room in ("lobby", "office"):
            system.receptionist.tell(Register(PRINTERS, system.spawn(printer(room), room)))
            print(await lines.receive())

        # An actor that stops leaves the listing, so it needs no Deregister.
        listing: Listing[PrintPage] = await system.ask(system.receptionist, lambda reply_to: Find(PRINTERS, reply_to))
        await system.stop(listing.instances[0].ref)
        print(await lines.receive())

        # To reach any printer, the key is enough.
        receipt: str = await system.ask(system.service_ref(PRINTERS), lambda reply_to: PrintPage("the menu", reply_to))
        print(receipt)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
