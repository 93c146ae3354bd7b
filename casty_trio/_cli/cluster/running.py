"""The command ``running``, which lists the ids of a sharded type that are in memory."""

import argparse
import sys

import msgspec

from casty_trio._base.env import Env
from casty_trio._base.validation import check_count
from casty_trio._cli.cluster_options import AddCommand, create_client
from casty_trio._cli.option_parser import limit_help
from casty_trio._cli.output import write_json, write_lines, write_table
from casty_trio._monitoring.inspector_results import RunningEntities, RunningEntity
from casty_trio._monitoring.requests import MAX_ROWS


def add_running_command(add: AddCommand) -> None:
    command = add("running", list_running, "list the actors of a sharded type that are in memory, with their nodes")
    command.add_argument("type", metavar="TYPE", help="name of the sharded type, such as Cart")
    command.add_argument("--prefix", default="", metavar="TEXT", help="list only the ids that start with this text")
    command.add_argument("--after", default="", metavar="ID", help="list only the ids that sort after this id")
    command.add_argument("--limit", type=int, default=100, metavar="COUNT", help=limit_help("ids"))


async def list_running(options: argparse.Namespace, env: Env) -> int:
    """Print the ids. The exit code is 1 if the list is incomplete, because a member has not replied."""
    check_count("--limit", options.limit, 1)
    found = list[RunningEntity]()
    silent = set[str]()
    after: str | None = options.after
    async with create_client(options, env) as client:
        while after is not None and len(found) < options.limit:
            limit = min(options.limit - len(found), MAX_ROWS)
            page = await client.inspector.running(options.type, prefix=options.prefix, after=after, limit=limit)
            found += page.entities
            silent.update(page.silent)
            after = page.after

    if options.json:
        write_json(msgspec.to_builtins(RunningEntities(tuple(found), after, tuple(sorted(silent)))))
    else:
        write_table(["ID", "NODE"], [[each.id, each.node] for each in found])
        if after is not None:
            write_lines(["and more: raise --limit, or give the last id as --after"])
    if silent:
        sys.stderr.write(f"the list is incomplete, because {', '.join(sorted(silent))} did not reply\n")
    return 1 if silent else 0
