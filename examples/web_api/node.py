"""The node: hosts the accounts until it gets SIGTERM or Ctrl-C. From the root of the checkout:

python -m examples.web_api.node [store]
"""

from __future__ import annotations

import os
import sys

import anyio

from casty_trio import ActorContext, Behavior, Behaviors, ClusteredActorSystem, Passivation, shutdown_on_signals
from examples.web_api.messages import NUM_SHARDS, SHARD_TYPE, SYSTEM, AccountMessage, Deposit


def account(name: str) -> Behavior[AccountMessage]:
    def on_command(ctx: ActorContext[AccountMessage], balance: int, message: AccountMessage) -> int:
        if isinstance(message, Deposit):
            balance += message.amount
        message.reply_to.tell(balance)
        return balance

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


async def main(store: str) -> None:
    async with ClusteredActorSystem(SYSTEM, store=store) as system, shutdown_on_signals(system):
        system.spawn(Behaviors.sharded(account, num_shards=NUM_SHARDS, passivation=Passivation()), SHARD_TYPE)
        print("the node runs", flush=True)
        await anyio.sleep_forever()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, sys.argv[1] if len(sys.argv) > 1 else "bank.db", backend=loop)
