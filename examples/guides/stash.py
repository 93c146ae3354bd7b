"""A stash: a store keeps messages while it connects, and then handles them in order."""

import os
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors


@dataclass(frozen=True)
class Connected:
    url: str


@dataclass(frozen=True)
class Save:
    key: str
    reply_to: ActorRef[str]


StoreMsg = Connected | Save


async def connect(url: str) -> Connected:
    await anyio.sleep(0.05)
    return Connected(url)


def store(url: str) -> Behavior[StoreMsg]:
    def setup(ctx: ActorContext[StoreMsg]) -> Behavior[StoreMsg]:
        ctx.pipe_to_self(connect(url))
        return Behaviors.receive(connecting)

    def connecting(ctx: ActorContext[StoreMsg], msg: StoreMsg) -> Behavior[StoreMsg]:
        match msg:
            case Save(key):
                print(f"not yet: {key}")
                ctx.stash.add(msg)  # an ask keeps waiting
                return Behaviors.same()
            case Connected():
                print(f"connected, {len(ctx.stash)} in the stash")
                ctx.stash.unstash_all()  # handled next, before newer messages
                return Behaviors.receive(connected)

    def connected(ctx: ActorContext[StoreMsg], msg: StoreMsg) -> None:
        if isinstance(msg, Save):
            print(f"saved: {msg.key}")
            msg.reply_to.tell(f"{url}/{msg.key}")

    return Behaviors.setup(setup)


async def main() -> None:
    async with ActorSystem("stash") as system:
        ref = system.spawn(store("db://local"), "store")
        for key in ("a", "b"):
            ref.tell(Save(key, system.dead_letters))
        place = await system.ask(ref, Save, "c")
        print(f"the last is at {place}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
