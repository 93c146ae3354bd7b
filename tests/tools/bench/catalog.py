"""The published tables. A *program* is a module of `tests.tools.bench.programs` with its arguments, as on a command line."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

OURS = "casty_trio"


@dataclass(frozen=True)
class Row:
    """The same work on several frameworks.

    Attributes:
        title: the first cell.
        key: the name of the figure in the output of the programs. More is better only if it ends with ``per_s``.
        programs: the program for each column.
        in_readme: whether the README shows the row, too.
    """

    title: str
    key: str
    programs: Mapping[str, str]
    in_readme: bool = False


LOCAL = {OURS: "local messages plain", "pykka": "pykka_local", "xoscar": "xoscar_actors local"}
LOCAL_ASYNC = LOCAL | {OURS: "local messages async"}
REMOTE = {OURS: "client", "xoscar": "xoscar_actors remote"}
CALLS = {
    OURS: "calls_casty_trio postgres",
    "casty": "calls_casty postgres",
    "Ray": "calls_ray",
    "Restate": "calls_restate",
    "DBOS": "calls_dbos",
    "Temporal": "calls_temporal",
}
SQLITE = {OURS: "calls_casty_trio sqlite", "casty": "calls_casty sqlite"}
WORKFLOWS = {OURS: "workflows postgres", "Restate": "calls_restate", "DBOS": "calls_dbos workflows"}
QUEUES = {name: f"queues {name.lower()} tuned" for name in (OURS, "Celery", "Procrastinate", "PgQueuer")}
PLAIN_JOBS = {name: f"queues {name.lower()} default" for name in (OURS, "Celery", "Procrastinate")}
UNEVEN = {name: f"queues {name.lower()} uneven" for name in (OURS, "Celery")}
SPAWNING = {OURS: "local actors plain"}
MONITORED = {OURS: "monitored_calls"}

TABLES: Mapping[str, Sequence[Row]] = {
    "Actors in memory": (
        Row("Tells per second in one process", "tell_per_s", LOCAL, in_readme=True),
        Row("... with an async handler", "tell_per_s", LOCAL_ASYNC),
        Row("Asks per second in one process", "ask_per_s", LOCAL, in_readme=True),
        Row("... with an async handler", "ask_per_s", LOCAL_ASYNC, in_readme=True),
        Row("Asks per second over TCP, 64 callers", "ask_64_per_s", REMOTE, in_readme=True),
        Row("... one caller", "ask_per_s", REMOTE),
        Row("Tells per second over TCP", "tell_per_s", REMOTE),
        Row("New actors per second", "spawn_per_s", SPAWNING),
        Row("Memory of an idle actor, in KiB", "kib_per_actor", SPAWNING),
    ),
    "Calls per second": (
        Row("64 callers on 64 entities", "call_64_per_s", CALLS, in_readme=True),
        Row("64 callers on one entity", "busy_call_per_s", CALLS, in_readme=True),
        Row("One caller", "call_per_s", CALLS, in_readme=True),
    ),
    "Calls per second with SQLite": (
        Row("64 callers on 64 entities", "call_64_per_s", SQLITE),
        Row("64 callers on one entity", "busy_call_per_s", SQLITE),
        Row("One caller", "call_per_s", SQLITE),
    ),
    "Workflows per second": (
        Row("64 callers", "workflow_64_per_s", WORKFLOWS, in_readme=True),
        Row("One caller", "workflow_per_s", WORKFLOWS, in_readme=True),
    ),
    "Jobs": (
        Row("Jobs per second", "jobs_per_s", QUEUES, in_readme=True),
        Row("... plain `def`, with default settings", "jobs_per_s", PLAIN_JOBS, in_readme=True),
        Row("Single starts per second", "starts_per_s", QUEUES, in_readme=True),
        Row("Starts in bulk per second", "bulk_starts_per_s", QUEUES, in_readme=True),
        Row("CPU time of all processes for a job, in ms", "cpu_ms", QUEUES),
        Row("From a start to its job in an idle queue, in ms", "latency_ms", QUEUES),
        Row("Uneven jobs, times the ideal duration", "uneven_times", UNEVEN, in_readme=True),
        Row("... if three workers join late", "joining_times", UNEVEN, in_readme=True),
    ),
    "Calls per second, by kind": (
        Row("A method without `await`", "call_64_per_s", {OURS: CALLS[OURS]}),
        Row("A method with `await`", "await_call_64_per_s", {OURS: CALLS[OURS]}),
        Row("With an idempotency key", "keyed_call_64_per_s", {OURS: CALLS[OURS]}),
    ),
    "Calls per second, by monitoring": (
        Row("Without metrics", "plain_per_s", MONITORED),
        Row("With metrics, as by default", "metrics_per_s", MONITORED),
        Row("With metrics and traces", "traces_per_s", MONITORED),
    ),
}

ROWS = [row for rows in TABLES.values() for row in rows]
PROGRAMS = list(dict.fromkeys(program for row in ROWS for program in row.programs.values()))
"""In the order of their turns. Compared programs are close together, so that a slow minute affects them alike."""
OUR_PROGRAMS = list(dict.fromkeys(row.programs[OURS] for row in ROWS))
