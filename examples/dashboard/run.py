"""Starts three nodes of a shop and some customers, and prints a link to the dashboard. Ctrl-C ends it.

    python examples/dashboard/run.py
    python examples/dashboard/run.py --incident stuck --incident failing

It needs `pip install '.[admin]'`.
"""

import argparse
import os
import random
import secrets
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from casty_trio import ApplicationError, ClusterClient
from casty_trio.errors import AskError

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))  # the nodes and the client import the entities by the same name

from examples.dashboard.entities import PRICES, Cart, Complaint, Refund, Returned, Supplier, send_receipt  # noqa: E402

SERVED = ["Cart", "Order", "Refund", "Stock", "Supplier", "count_sales", "send_receipt"]
PROGRAM = [f"examples.dashboard.entities:{name}" for name in SERVED]
TOKEN = os.environ.setdefault("CASTY_HTTP_TOKEN", secrets.token_hex(16))  # the nodes inherit the variable
NAMES = ["ann", "bob", "carla", "dev", "emil", "fatima", "goran", "hana", "ivo", "jun"]


async def shop(client: ClusterClient) -> None:
    """One visit of a customer. Some find a product sold out, and a few find the bug in `redeem`."""
    cart = client.entity(Cart, f"{random.choice(NAMES)}{random.randrange(20)}")
    for product in random.choices(list(PRICES), weights=range(len(PRICES), 0, -1), k=random.randrange(5)):
        await cart.add(product)
        await cart.total()
        await anyio.sleep(random.expovariate(2))
    if random.random() < 0.2:
        await cart.redeem("SAVE10" if random.random() < 0.9 else "FREE")
    await cart.checkout()


async def buy_supplies(client: ClusterClient) -> None:
    await client.entity(Supplier, random.choice(["dairy", "farm", "mill"])).quote(random.uniform(0.05, 0.5))


async def mail(client: ClusterClient) -> None:
    """A job for the queue ``mail``. Pause the queue on the dashboard to see it grow."""
    await client.job(send_receipt).start(random.choice(NAMES))
    await anyio.sleep(0.5)


async def complain(client: ClusterClient, product: str = "") -> None:
    """A customer asks for a refund. Most send the product back."""
    refund = client.workflow(Refund, product or f"{random.choice(NAMES)}-{random.randrange(10_000)}")
    if await refund.start(Complaint(product or random.choice(list(PRICES)), "damaged")):
        await anyio.sleep(random.uniform(1, 5))
        if product or random.random() < 0.8:
            await refund.send(Returned("opened"))


async def paused(client: ClusterClient) -> None:
    """The workflow Refund/caviar finds a bug, and pauses."""
    await complain(client, "caviar")


async def stuck(client: ClusterClient) -> None:
    """A method of Supplier/silent waits for an hour, and so do the calls after it."""
    await client.entity(Supplier, "silent").quote(3600)


async def failing(client: ClusterClient) -> None:
    """A method of Cart/mallory raises an exception at each call. The caller gets the error, so nothing is left to retry."""
    await client.entity(Cart, "mallory").redeem("FREE")


async def flood(client: ClusterClient) -> None:
    """Supplier/popular gets calls much faster than it handles them."""
    async with anyio.create_task_group() as calls:
        for _ in range(200):
            calls.start_soon(attempt, lambda: client.entity(Supplier, "popular").quote(1))


INCIDENTS = {"stuck": stuck, "failing": failing, "flood": flood, "paused": paused}


async def attempt(call: Callable[[], Awaitable[None]]) -> None:
    with suppress(ApplicationError, AskError):  # the dashboard shows them
        await call()


async def repeat(activity: Callable[[ClusterClient], Awaitable[None]], client: ClusterClient) -> None:
    while True:
        await attempt(lambda: activity(client))
        await anyio.sleep(random.expovariate(2))


@contextmanager
def running_nodes(store: Path, ports: list[int]) -> Iterator[dict[Path, subprocess.Popen[bytes]]]:
    """Start a node for each port, and stop them at the end. Yields the processes by their log files."""
    nodes: dict[Path, subprocess.Popen[bytes]] = {}
    with ExitStack() as stack:
        for number, port in enumerate(ports, 1):
            log = store.with_name(f"node-{number}.log")
            command = [sys.executable, "-m", "casty_trio", "node", *PROGRAM, "--system=shop", f"--store={store}"]
            command += [f"--node-id={log.stem}", f"--ready-file={log.with_suffix('.ready')}"]
            command += [f"--http=127.0.0.1:{port}", "--http-actions", "--client-operate"]
            output = stack.enter_context(log.open("wb"))
            # In a session of its own, a node does not get the Ctrl-C of the terminal. So the customers stop first.
            node = subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output, start_new_session=True)
            nodes[log] = stack.enter_context(node)
        try:
            yield nodes
        finally:
            for node in nodes.values():
                node.terminate()


async def wait_until_ready(nodes: dict[Path, subprocess.Popen[bytes]]) -> str | None:
    """Return None when all nodes are ready, or the log of a node that has ended."""
    while not all(log.with_suffix(".ready").exists() for log in nodes):
        for log, node in nodes.items():
            if node.poll() is not None:
                return log.read_text()
        await anyio.sleep(0.1)
    return None


async def main(store: Path, options: argparse.Namespace) -> str | None:
    """Run until a signal arrives. Returns the log of a node that could not start."""
    signals = anyio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    with signals as received, running_nodes(store, options.ports) as nodes:
        if (failure := await wait_until_ready(nodes)) is not None:
            return failure
        async with ClusterClient(system_name="shop", store=str(store)) as client, anyio.create_task_group() as tasks:
            await client.entity(Cart, "ann").order_again("truffles")  # its tell is set aside
            incidents = [INCIDENTS[name] for name in options.incident]
            for activity in [shop] * options.customers + [buy_supplies, complain, mail] + incidents:
                tasks.start_soon(repeat, activity, client)
            print(f"Dashboard:    http://127.0.0.1:{options.ports[0]}/?token={TOKEN}")
            print(f"Command line: python -m casty_trio top --system shop --store {store}")
            print(f"Logs:         {store.parent}")
            print("Press Ctrl-C to stop.", flush=True)
            await anext(received)
            tasks.cancel_scope.cancel()
    return None


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Start three nodes of a shop with some load, and show their dashboard.")
    parser.add_argument("--incident", choices=INCIDENTS, action="append", default=[], help="cause it; may be repeated")
    parser.add_argument("--customers", type=int, default=8, help="how many shop at the same time (default: 8)")
    parser.add_argument("--ports", type=int, nargs="+", default=[8558, 8559, 8560], help="the HTTP port of each node")
    with TemporaryDirectory(prefix="shop-") as folder:
        sys.exit(anyio.run(main, Path(folder, "shop.db"), parser.parse_args(), backend=os.environ.get("CASTY_LOOP", "trio")))
