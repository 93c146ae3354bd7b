"""The commands ``drain`` and ``down``, which take a member out of its cluster."""

import argparse
from typing import Final

from casty_trio._base.env import Env
from casty_trio._base.validation import check_seconds
from casty_trio._cli.cluster_options import create_client
from casty_trio._cli.output import printable, write_json, write_lines
from casty_trio._node.runtime.polling import wait_until
from casty_trio.errors import WaitTimeoutError

DRAIN_TIMEOUT: Final = 120.0
"""The default of ``--wait``, in seconds. It is longer than a node waits for its steps."""


def add_removal_arguments(drain: argparse.ArgumentParser, down: argparse.ArgumentParser) -> None:
    """Add the arguments of ``drain`` and ``down``, apart from those for connecting to the cluster."""
    for parser in (drain, down):
        parser.add_argument("node", metavar="NODE", help="id of the node, as 'members' prints it")
    wait = "wait this long for the node to leave, and exit with 1 if it has not; 0 does not wait (default: %(default)s)"
    drain.add_argument("--wait", type=float, default=DRAIN_TIMEOUT, metavar="SECONDS", help=wait)


async def drain(options: argparse.Namespace, env: Env) -> None:
    """Ask a member to leave the cluster, and wait up to ``--wait`` seconds until it has left."""
    check_seconds("--wait", options.wait)
    async with create_client(options, env) as client:

        def has_left() -> bool:
            return all(member.node_id != options.node for member in client.members)

        await client.inspector.drain(options.node)
        await wait_until(has_left, options.wait)
        is_done = has_left()
    if is_done:
        _write(options, "left", "has left the cluster; its process runs until you stop it")
    elif options.wait:
        raise WaitTimeoutError(f"{options.node} is still leaving after {options.wait:g} s: 'top' shows what holds it up")
    else:
        _write(options, "leaving", "hands over its work, and then leaves the cluster")


async def down(options: argparse.Namespace, env: Env) -> None:
    async with create_client(options, env) as client:
        await client.inspector.down(options.node)
    _write(options, "down", "is declared down; if it still runs, it ends or joins again, as its --on-downed says")


def _write(options: argparse.Namespace, status: str, text: str) -> None:
    if options.json:
        write_json({"node": options.node, "status": status})
    else:
        write_lines([printable(f"{options.node} {text}")])
