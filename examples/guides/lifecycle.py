"""The lifecycle of an actor: its hooks, and its events on the event stream."""

import os

import anyio

from casty_trio import ActorContext, ActorStopped, ActorSystem, Behavior, Behaviors
from casty_trio.events import ActorStarted, DeadLetter, Event, UnhandledMessage


def handle(ctx: ActorContext[str], text: str) -> Behavior[str]:
    if text != "hello":
        return Behaviors.unhandled()
    print("handled: hello")
    return Behaviors.same()


async def connect(ctx: ActorContext[str]) -> None:
    print("pre_start: connect")  # hooks can be async; the actor handles messages after them


def disconnect(ctx: ActorContext[str]) -> None:
    print("post_stop: disconnect")  # runs when the actor ends, also after a failure


def greeter() -> Behavior[str]:
    return Behaviors.with_lifecycle(Behaviors.receive(handle), pre_start=connect, post_stop=disconnect)


def describe(event: Event) -> str:
    match event:
        case ActorStarted(ref) | ActorStopped(ref):
            return f"{type(event).__name__} {ref.path}"
        case UnhandledMessage(message, ref):
            return f"UnhandledMessage {message!r} at {ref.path}"
        case DeadLetter(message, recipient, reason):
            return f"DeadLetter {message!r} to {recipient.path}: {reason}"
        case _:
            return type(event).__name__


async def main() -> None:
    async with ActorSystem("lifecycle") as system, system.events(Event) as events:
        ref = system.spawn(greeter(), "greeter")
        for text in ("hello", "what?"):
            ref.tell(text)
        await anyio.sleep(0.05)
        await system.stop(ref)
        ref.tell("too late")

        async for event in events:
            print(describe(event))
            if isinstance(event, DeadLetter):
                break
        print(f"{system.report().dead_letters} dead letter")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
