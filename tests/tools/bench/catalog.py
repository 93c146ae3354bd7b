"""The published tables. A *program* is a module of `tests.tools.bench.programs` with its arguments, as on a command line."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

OURS = "casty_trio"


@dataclass(frozen=True)
class Row:
    """The same work on several frameworks, or on casty_trio under several loads.

    Attributes:
        title: the first cell.
        key: the name of the figure in the output of the programs. More is better only if it ends with ``per_s``.
        programs: the program for each column.
    """

    title: str
    key: str
    programs: Mapping[str, str]

    @property
    def is_rate(self) -> bool:
        return self.key.endswith("per_s")

    @property
    def has_peers(self) -> bool:
        """Whether the columns are frameworks. Otherwise, all programs of the row are ours."""
        return OURS in self.programs and len(self.programs) > 1

    @property
    def our_programs(self) -> list[str]:
        return [self.programs[OURS]] if self.has_peers else list(self.programs.values())


LOCAL = {OURS: "local messages plain", "pykka": "pykka_local", "xoscar": "xoscar_actors local"}
LOCAL_ASYNC = LOCAL | {OURS: "local messages async"}
REMOTE = {OURS: "client", "xoscar": "xoscar_actors remote"}
METHODS = {
    OURS: "methods local",
    "bare Trio": "trio_by_hand",
    "pykka": "pykka_local methods",
    "xoscar": "xoscar_actors local",
}
REMOTE_METHODS = {OURS: "methods remote", "xoscar": "xoscar_actors remote", "Ray": "calls_ray"}
LOCAL_STREAMS = {OURS: "streams local", "xoscar": "xoscar_stream local"}
DIRECT_STREAMS = {
    OURS: "streams direct",
    "xoscar": "xoscar_stream direct",
    "tractor": "tractor_stream direct",
    "grpc.aio": "grpc_stream direct",
}
DELAYED_STREAMS = {OURS: "streams delayed", "tractor": "tractor_stream delayed", "grpc.aio": "grpc_stream delayed"}
DIRECT_BUFFERED = DIRECT_STREAMS | {OURS: "buffered_stream direct"}
REENTRANT = {OURS: "reentrant_calls"}
SAVINA = {OURS: "savina casty_trio plain", "bare Trio": "savina trio plain", "pykka": "savina pykka plain"}
SAVINA_AWAIT = {column: program.replace("plain", "await") for column, program in SAVINA.items()}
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
KINDS = {OURS: "method_kinds"}
MONITORED = {OURS: "monitored_calls"}
ACTOR_LOADS = {"Idle node": "idle", "One busy actor": "actor", "20 busy actors": "actors"}
JOB_LOADS = {"In a thread": "thread", "With `process=True`": "process"}
STORED_OPERATIONS = {"Call of an entity": "call_ms", "Async job": "async_job_ms", "Workflow of three steps": "workflow_ms"}
PLAIN_OPERATIONS = {
    "Plain job with 1 000 queries": "plain_job_ms",
    "... with `process=True`": "process_job_ms",
    "... on another node": "other_node_job_ms",
}


def under_loads(store: str, loads: Mapping[str, str], operations: Mapping[str, str]) -> list[Row]:
    """A row for each operation, with a column for each load."""
    programs = {column: f"mixed_load {store} {load}" for column, load in loads.items()}
    return [Row(title, key, programs) for title, key in operations.items()]


TABLES: Mapping[str, Sequence[Row]] = {
    "Method calls per second": (
        Row("Awaited, in one process", "ask_per_s", METHODS),
        Row("Told, in one process", "tell_per_s", METHODS),
        Row("Between processes, 64 callers", "ask_64_per_s", REMOTE_METHODS),
        Row("... one caller", "ask_per_s", REMOTE_METHODS),
    ),
    "Items of one stream per second": (
        Row("In one process", "items_per_s", LOCAL_STREAMS),
        Row("... with `buffer=256`", "items_per_s", LOCAL_STREAMS | {OURS: "buffered_stream local"}),
        Row("Between processes", "items_per_s", DIRECT_STREAMS),
        Row("... with `buffer=256`", "items_per_s", DIRECT_BUFFERED),
        Row("With a round trip of 20 ms", "items_per_s", DELAYED_STREAMS),
        Row("... with `buffer=256`", "items_per_s", DELAYED_STREAMS | {OURS: "buffered_stream delayed"}),
    ),
    "Reentrant calls": (
        Row("Time of a reentrant call, in ordinary calls", "reentrant_times", REENTRANT),
        Row("20 000 told calls behind a `limit`, in MiB", "waiting_mib", REENTRANT),
    ),
    "Actors in memory": (
        Row("Tells per second in one process", "tell_per_s", LOCAL),
        Row("... with an async handler", "tell_per_s", LOCAL_ASYNC),
        Row("Asks per second in one process", "ask_per_s", LOCAL),
        Row("... with an async handler", "ask_per_s", LOCAL_ASYNC),
        Row("Asks per second over TCP, plain handler, 64 callers", "ask_64_per_s", REMOTE),
        Row("... one caller", "ask_per_s", REMOTE),
        Row("Tells per second over TCP", "tell_per_s", REMOTE),
        Row("New actors per second", "spawn_per_s", SPAWNING),
        Row("Memory of an idle actor, in KiB", "kib_per_actor", SPAWNING),
    ),
    "Patterns, per second": (
        Row("Ping-pong: round trips between two actors", "ping_pong_per_s", SAVINA),
        Row("... with `await`", "ping_pong_per_s", SAVINA_AWAIT),
        Row("Ring: hops of one token among 100 actors", "ring_per_s", SAVINA),
        Row("... with `await`", "ring_per_s", SAVINA_AWAIT),
        Row("Fork-join: actors that start, handle a message and stop", "fork_join_per_s", SAVINA),
        Row("... with `await`", "fork_join_per_s", SAVINA_AWAIT),
        Row("Big: answered pings among 50 actors", "big_per_s", SAVINA),
        Row("... with `await`", "big_per_s", SAVINA_AWAIT),
        Row("Chameneos: meetings of 50 actors at one mailbox", "chameneos_per_s", SAVINA),
        Row("... with `await`", "chameneos_per_s", SAVINA_AWAIT),
    ),
    "Calls per second": (
        Row("64 callers on 64 entities", "call_64_per_s", CALLS),
        Row("64 callers on one entity", "busy_call_per_s", CALLS),
        Row("One caller", "call_per_s", CALLS),
    ),
    "Calls per second with SQLite": (
        Row("64 callers on 64 entities", "call_64_per_s", SQLITE),
        Row("64 callers on one entity", "busy_call_per_s", SQLITE),
        Row("One caller", "call_per_s", SQLITE),
    ),
    "Workflows per second": (
        Row("64 callers", "workflow_64_per_s", WORKFLOWS),
        Row("One caller", "workflow_per_s", WORKFLOWS),
    ),
    "Jobs": (
        Row("Jobs per second", "jobs_per_s", QUEUES),
        Row("... plain `def`, with default settings", "jobs_per_s", PLAIN_JOBS),
        Row("Single starts per second", "starts_per_s", QUEUES),
        Row("Starts in bulk per second", "bulk_starts_per_s", QUEUES),
        Row("CPU time of all processes for a job, in ms", "cpu_ms", QUEUES),
        Row("From a start to its job in an idle queue, in ms", "latency_ms", QUEUES),
        Row("Uneven jobs, times the ideal duration", "uneven_times", UNEVEN),
        Row("... if three workers join late", "joining_times", UNEVEN),
    ),
    "Milliseconds with SQLite": under_loads("sqlite", ACTOR_LOADS, STORED_OPERATIONS | PLAIN_OPERATIONS),
    "Milliseconds with PostgreSQL": under_loads("postgres", ACTOR_LOADS, STORED_OPERATIONS | PLAIN_OPERATIONS),
    "Milliseconds beside a job that computes": under_loads("sqlite", JOB_LOADS, STORED_OPERATIONS),
    "Method calls per second, by kind": (
        Row("Sharded actors, 64 callers", "sharded_ask_64_per_s", KINDS),
        Row("... one caller", "sharded_ask_per_s", KINDS),
        Row("With a `kept` value, 64 callers", "kept_ask_64_per_s", KINDS),
        Row("... one caller", "kept_ask_per_s", KINDS),
        Row("A service by its key, 64 callers", "key_ask_64_per_s", KINDS),
        Row("... one caller", "key_ask_per_s", KINDS),
        Row("Sharded actors without encryption, 64 callers", "unencrypted_ask_64_per_s", KINDS),
        Row("... one caller", "unencrypted_ask_per_s", KINDS),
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

SUMMARY = (
    Row("Method calls in one process", "ask_per_s", METHODS),
    Row("Method calls over TCP, 64 callers", "ask_64_per_s", REMOTE_METHODS),
    Row("Items of one stream over TCP, with `buffer=256`", "items_per_s", DIRECT_BUFFERED),
    Row("Tells in one process, plain handler", "tell_per_s", LOCAL),
    Row("Hops in a ring, handlers with `await`", "ring_per_s", SAVINA_AWAIT),
)
"""The table of the README: the rates of actors from `TABLES`, also those in which we are behind."""

GROUPS: Sequence[Sequence[str]] = (
    (
        "trio_by_hand",
        "pykka_local methods",
        "methods local",
        "xoscar_actors local",
        "local messages plain",
        "pykka_local",
        "local messages async",
    ),
    (
        "client",
        "xoscar_actors remote",
        "methods remote",
        "calls_ray",
        "calls_casty_trio postgres",
        "calls_casty postgres",
        "calls_temporal",
        "calls_dbos",
        "calls_restate",
        "workflows postgres",
        "calls_dbos workflows",
    ),
    ("streams local", "xoscar_stream local", "buffered_stream local"),
    ("streams direct", "xoscar_stream direct", "grpc_stream direct", "tractor_stream direct", "buffered_stream direct"),
    ("streams delayed", "grpc_stream delayed", "tractor_stream delayed", "buffered_stream delayed"),
    ("savina trio plain", "savina casty_trio plain", "savina pykka plain"),
    ("savina trio await", "savina casty_trio await", "savina pykka await"),
    ("calls_casty_trio sqlite", "calls_casty sqlite"),
    ("queues pgqueuer tuned", "queues casty_trio tuned", "queues celery tuned", "queues procrastinate tuned"),
    ("queues celery default", "queues casty_trio default", "queues procrastinate default"),
    ("queues casty_trio uneven", "queues celery uneven"),
    [f"mixed_load sqlite {load}" for load in ACTOR_LOADS.values()],
    [f"mixed_load postgres {load}" for load in ACTOR_LOADS.values()],
    [f"mixed_load sqlite {load}" for load in JOB_LOADS.values()],
    ("reentrant_calls",),
    ("local actors plain",),
    ("method_kinds",),
    ("monitored_calls",),
)
"""The order of the programs in a round. The programs of a row follow one another, so that a slow minute affects them alike.

Rows that share a program are in the same group.
"""

ROWS = [row for rows in TABLES.values() for row in rows]
PROGRAMS = [program for group in GROUPS for program in group]
OUR_PROGRAMS = list(dict.fromkeys(program for row in ROWS for program in row.our_programs))
LOCAL_COLUMNS = (LOCAL, METHODS, LOCAL_STREAMS, SAVINA, SAVINA_AWAIT)
LOCAL_PEERS = {each for programs in LOCAL_COLUMNS for each in programs.values()} - {*OUR_PROGRAMS}
"""They run on one core and on all, and the better rate counts. Threads of Python switch much faster on one core."""
