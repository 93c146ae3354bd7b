"""A program that runs a system until it gets a signal. Arguments: the seconds of its shutdown hook, and the event loop."""

import signal
import sys

import anyio

from casty_trio import ActorSystem, Behaviors, shutdown_on_signals
from tests.actors.helpers import counter


def print_line(text: str) -> None:
    print(text, flush=True)


async def main(seconds: float) -> None:
    async def leave() -> None:
        print_line("leaving")
        await anyio.sleep(seconds)
        print_line("left")

    async with ActorSystem() as system:
        system.on_shutdown("leave", leave, timeout=5.0)
        system.spawn(Behaviors.with_lifecycle(counter(), post_stop=lambda ctx: print_line("stopped")))
        async with shutdown_on_signals(system) as scope:
            print_line("ready")
            await anyio.sleep_forever()
        print_line(str(scope.received and scope.received.name))
    print_line("done")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs of a shell script start with SIGINT ignored
    anyio.run(main, float(sys.argv[1]), backend=sys.argv[2])
