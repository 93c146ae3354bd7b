"""The commands that show what waits in a store: ``state timers``, ``state messages`` and ``state stats``."""

import argparse
import sys
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta

import msgspec

from casty_trio._base.env import Env
from casty_trio._cli.option_parser import Subcommands, limit_help
from casty_trio._cli.output import write_rows
from casty_trio._cli.state import BATCH, STORE, parse_entity, use_store
from casty_trio._durable.engine.inbox import RETRY_DELAYS
from casty_trio._durable.shared_data import storage
from casty_trio._monitoring.stored_values import as_text, plain_value
from casty_trio._stores import system_records
from casty_trio._stores.records import StateSummary, StoredMessage
from casty_trio._stores.state_store import MAX_ATTEMPTS, StateStore
from casty_trio._workflows.records import ENDED_STATUSES
from casty_trio.errors import SettingsError


def add_message_commands(commands: Subcommands) -> None:
    """Add the subcommands ``state timers``, ``state messages`` and ``state stats``."""
    for name, run, help_text in (
        ("timers", list_timers, "print the stored timers, the next one first"),
        ("messages", list_messages, "print the stored messages that wait or have failed, the oldest first"),
        ("stats", show_statistics, "count the actors, jobs, workflows, timers and messages of each type"),
    ):
        parser = commands.add_parser(name, help=help_text)
        parser.set_defaults(run=run)
        parser.add_argument("store", metavar="STORE", help=f"the cluster's database: {STORE}")
        parser.add_argument("--json", action="store_true", help="print the output as JSON")
        if name != "stats":
            actors = f"print only the {name} for this type or actor, such as Cart or Cart/ann"
            parser.add_argument("actors", nargs="?", metavar="TYPE[/ID]", help=actors)
            parser.add_argument("--limit", type=int, default=100, metavar="NUMBER", help=limit_help(name))
        if name == "messages":
            parser.add_argument(
                "--set-aside", action="store_true", help="print only the messages that are no longer retried automatically"
            )


def list_timers(options: argparse.Namespace, env: Env) -> None:
    """Print the timers that are due next."""
    found = _select(options, lambda each: bool(each.name), order=lambda each: each.delay)
    rows = [[*_columns(each), each.name, _status(each), as_text(plain_value(each.message))] for each in found]
    write_rows(options, "timers", list(map(_as_json, found)), ["NUMBER", "ENTITY", "TIMER", "STATUS", "MESSAGE"], rows)


def list_messages(options: argparse.Namespace, env: Env) -> None:
    """Print the stored messages between actors. Timers are included only if they have failed or were set aside."""
    found = _select(
        options,
        lambda each: each.is_set_aside if options.set_aside else each.has_failed or not each.name,
        order=lambda each: each.position,
    )
    rows = [[*_columns(each), _status(each), as_text(plain_value(each.message))] for each in found]
    write_rows(options, "messages", list(map(_as_json, found)), ["NUMBER", "ENTITY", "STATUS", "MESSAGE"], rows)
    if not options.set_aside and use_store(options, lambda store: store.count_outbox()):
        sys.stderr.write("The rows that wait in the outbox are not listed: 'state stats' counts them\n")


class TypeCounts(msgspec.Struct):
    """One row of ``state stats``. ``longest_wait`` is the time for which a message or timer has been due, in seconds.

    ``runs`` counts all jobs and workflows, and ``unfinished`` those that have not ended.
    """

    actors: int = 0
    bytes: int = 0
    timers: int = 0
    waiting: int = 0
    set_aside: int = 0
    runs: int = 0
    unfinished: int = 0
    outbox: int = 0
    longest_wait: float = 0.0


def show_statistics(options: argparse.Namespace, env: Env) -> None:
    """Print the numbers of actors, bytes, timers, stored messages, runs and rows in the outbox of each type."""
    counts = defaultdict[str, TypeCounts](TypeCounts)

    def add_actor(summary: StateSummary) -> None:
        counts[summary.kind].actors += 1
        counts[summary.kind].bytes += summary.size

    def add_message(message: StoredMessage) -> None:
        own = counts[message.kind]
        if message.is_set_aside:
            own.set_aside += 1
            return
        own.timers += bool(message.name)
        own.waiting += not message.name
        own.longest_wait = max(own.longest_wait, round(-message.delay, 3))

    async def count(store: StateStore) -> None:
        await visit_actors(store, None, add_actor)
        await visit_messages(store, None, add_message)
        for kind, by_status in (await store.runs.count(sys.maxsize)).items():
            counts[kind].runs = sum(by_status.values())
            counts[kind].unfinished = sum(number for status, number in by_status.items() if status not in ENDED_STATUSES)
        for kind, number in (await store.count_outbox()).items():
            counts[kind].outbox = number

    use_store(options, count)
    types = {kind: counts[kind] for kind in sorted(counts) if kind not in (storage.KIND, *system_records.KINDS)}
    values = [{"type": kind, **msgspec.structs.asdict(own)} for kind, own in types.items()]
    rows = [
        [kind or "/", *map(str, msgspec.structs.astuple(own)[:-1]), _time(own.longest_wait)] for kind, own in types.items()
    ]
    header = ["TYPE", "ACTORS", "BYTES", "TIMERS", "WAITING", "SET ASIDE", "RUNS", "UNFINISHED", "OUTBOX", "LONGEST WAIT"]
    write_rows(options, "types", values, header, rows)


async def visit_actors(store: StateStore, kind: str | None, visit: Callable[[StateSummary], object]) -> None:
    """Call ``visit`` for each stored actor of the type ``kind``; of all types if it is None."""
    after = "", ""
    while page := await store.states(kind, after, BATCH):
        after = page[-1].kind, page[-1].entity_id
        for summary in page:
            visit(summary)


async def visit_messages(store: StateStore, key: tuple[str, str] | None, visit: Callable[[StoredMessage], object]) -> None:
    """Call ``visit`` for each stored message and timer of the actor with the type and id ``key``; of all if it is None."""
    after = 0
    is_complete = False
    while not is_complete:  # an empty page may never come while nodes add messages
        page = await store.list_messages(key, after, BATCH)
        for message in page:
            visit(message)
            after = message.position
        is_complete = len(page) < BATCH


def _select(
    options: argparse.Namespace, is_wanted: Callable[[StoredMessage], bool], order: Callable[[StoredMessage], float]
) -> list[StoredMessage]:
    """Return the first ``--limit`` stored messages that ``is_wanted`` accepts, for the actors on the command line.

    A line on standard error reports if there are more.
    """
    if options.limit < 1:
        raise SettingsError(f"--limit must be 1 or more, not {options.limit}")
    key = parse_entity(options.actors) if "/" in (options.actors or "") else None
    first: list[StoredMessage] = []
    total = 0

    def add(message: StoredMessage) -> None:
        nonlocal total
        if is_wanted(message) and (key or options.actors in (None, message.kind)):
            total += 1
            first.append(message)
            if len(first) > 2 * options.limit:  # the store may have millions
                first[:] = sorted(first, key=order)[: options.limit]

    use_store(options, lambda store: visit_messages(store, key, add))
    if total > options.limit:
        sys.stderr.write(
            f"These are the first {options.limit} of {total}: name a type or an actor, or use a higher --limit\n"
        )
    return sorted(first, key=order)[: options.limit]


def _columns(message: StoredMessage) -> list[str]:
    return [str(message.position), f"{message.kind}/{message.entity_id}"]


def _status(message: StoredMessage) -> str:
    return f"{_progress(message)}: {message.error}" if message.error else _progress(message)


def _progress(message: StoredMessage) -> str:
    if message.is_set_aside:
        return "set aside as poison" if message.attempts > MAX_ATTEMPTS else f"set aside after {message.failures} failures"
    due = f"due in {_time(message.delay)}" if message.delay > 0 else f"waits for {_time(-message.delay)}"
    return f"{due}, has failed {message.failures} of {len(RETRY_DELAYS) + 1} times" if message.failures else due


def _time(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds))) if seconds < 1e10 else "centuries"


def _as_json(message: StoredMessage) -> dict[str, object]:
    reason = "poison" if message.attempts > MAX_ATTEMPTS else "failures"
    return {
        "position": message.position,
        "type": message.kind,
        "id": message.entity_id,
        "timer": message.name or None,
        "due_in": round(message.delay, 3),
        "failures": message.failures,
        "set_aside": reason if message.is_set_aside else None,
        "error": message.error or None,
        "message": plain_value(message.message),
    }
