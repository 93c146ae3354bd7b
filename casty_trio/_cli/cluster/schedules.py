"""The command ``schedules``, and those that pause, trigger or delete a schedule."""

import argparse
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from casty_trio._base.env import Env
from casty_trio._base.validation import check_count
from casty_trio._cli.cluster_options import AddCommand, create_client
from casty_trio._cli.entity_details import time_text
from casty_trio._cli.option_parser import limit_help
from casty_trio._cli.output import printable, write_json, write_lines, write_rows
from casty_trio._monitoring.inspector import Inspector
from casty_trio._monitoring.inspector_results import ScheduleRow
from casty_trio.errors import StoreUnavailableError


def add_schedule_commands(add: AddCommand) -> None:
    listing = add("schedules", _list, "list the schedules that start workflows, with their last and their next run")
    listing.add_argument("--prefix", default="", metavar="TEXT", help="list only the names that start with this text")
    listing.add_argument("--after", default="", metavar="NAME", help="list only the names that sort after this name")
    listing.add_argument("--limit", type=int, default=1000, metavar="COUNT", help=limit_help("schedules"))
    for command in (
        add(
            "schedules pause",
            partial(_change, Inspector.pause_schedule, "paused"),
            "stop a schedule from starting workflows",
        ),
        add("schedules resume", partial(_change, Inspector.resume_schedule, "resumed"), "continue a paused schedule"),
        add("schedules trigger", _trigger, "start the workflow of a schedule now, and print its TYPE/ID"),
        add(
            "schedules delete",
            partial(_change, Inspector.delete_schedule, "deleted"),
            "delete a schedule that no code declares",
        ),
    ):
        command.add_argument("name", metavar="SCHEDULE", help="name of the schedule")


async def _list(options: argparse.Namespace, env: Env) -> None:
    check_count("--limit", options.limit, 1)

    found = list[ScheduleRow]()
    after: str | None = options.after
    async with create_client(options, env) as client:
        # One row beyond the limit shows whether there are more.
        while after is not None and len(found) <= options.limit:
            page = await client.inspector.schedules(prefix=options.prefix, after=after)
            if page.store_error:
                raise StoreUnavailableError(page.store_error)
            found += page.schedules
            after = page.after

    shown = found[: options.limit]
    header = ["SCHEDULE", "WORKFLOW", "WHEN", "LAST RUN", "NEXT RUN", ">STARTED", ">SKIPPED"]
    write_rows(options, "schedules", msgspec.to_builtins(shown), header, map(_row, shown))
    if len(found) > len(shown) and not options.json:
        write_lines(["and more: raise --limit, or give the last name as --after"])


def _row(each: ScheduleRow) -> list[str]:
    last, following = ("-" if time is None else time_text(time) for time in (each.last_run, each.next_run))
    counts = f"{each.started:,}", f"{each.skipped:,}"
    return [each.name, each.workflow, each.when, last, "paused" if each.is_paused else following, *counts]


async def _change(
    change: Callable[[Inspector, str], Awaitable[None]], result: str, options: argparse.Namespace, env: Env
) -> None:
    async with create_client(options, env) as client:
        await change(client.inspector, options.name)
    if options.json:
        write_json({"schedule": options.name, "result": result})
    else:
        write_lines([printable(f"{options.name} is {result}")])


async def _trigger(options: argparse.Namespace, env: Env) -> None:
    async with create_client(options, env) as client:
        started = await client.inspector.trigger_schedule(options.name)
    if options.json:
        write_json(msgspec.to_builtins(started))
    else:
        write_lines([printable(f"{started.type}/{started.id}")])
