"""The measured programs, in the order of their turns, and the rows of the tables."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from typing import Literal, get_args

from tests.bench.programs.measuring import (
    AGENT_TURNS,
    BACKLOGS,
    BRANCHES,
    CLUSTERS,
    CROWD,
    FAN_OUTS,
    IDLE_NODES,
    JOB_KEYS,
    LEAVES,
    LOOP_ROUNDS,
    MANY_ENTITIES,
    NODES,
)

__all__ = [
    "BACKLOG_ROWS",
    "CALL_ROWS",
    "CLUSTER_ROWS",
    "COMMITS",
    "COST_ROWS",
    "CROWD_ROWS",
    "DURABLE_ROWS",
    "GOAL_ROWS",
    "JOB_ROWS",
    "LOOPS",
    "LOOP_ROWS",
    "MONITORING_ROWS",
    "OPTIONAL_PACKAGES",
    "PROGRAMS",
    "QUEUE_ROWS",
    "ROWS",
    "SOURCES",
    "UNEVEN_ROWS",
    "WORKFLOW_GOAL_ROWS",
    "WORKFLOW_ROWS",
    "Figure",
    "Program",
    "Row",
    "Source",
    "programs_of",
    "select",
    "with_baseline",
]

Source = Literal[
    "casty_trio",
    "baseline",
    "63433097",
    "f167fcea",
    "6493cd84",
    "asyncio",
    "uvloop",
    "limit",
    "pykka",
    "xoscar",
    "casty",
    "restate",
    "dbos",
    "temporal",
    "ray",
    "celery",
    "procrastinate",
    "pgqueuer",
]
"""``casty_trio`` runs on Trio, and so do `COMMITS` and ``baseline``, another checkout. `LOOPS` run on those loops."""

Unit = Literal["/s", "KiB", "MiB", "s", "ms", "B/s", "times"]
SOURCES: tuple[Source, ...] = get_args(Source)
LOOPS: tuple[Source, ...] = ("asyncio", "uvloop")
COMMITS: tuple[Source, ...] = ("63433097", "f167fcea", "6493cd84")
"""Earlier commits of this repository. Their package runs the programs of today."""
OPTIONAL_PACKAGES: dict[Source, str] = {
    "uvloop": "uvloop",
    "pykka": "pykka",
    "xoscar": "xoscar",
    "casty": "casty",
    "restate": "restate-sdk",
    "dbos": "dbos",
    "temporal": "temporalio",
    "ray": "ray",
    "celery": "celery",
    "procrastinate": "procrastinate",
    "pgqueuer": "pgqueuer",
}
"""The programs of these sources run only if the package is installed."""


@dataclass(frozen=True)
class Program:
    """A program to run. ``module`` is a module in `tests.bench.programs`."""

    source: Source
    module: str
    arguments: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return " ".join((self.source, self.module, *self.arguments))


@dataclass(frozen=True)
class Figure:
    """One number that a program prints."""

    program: Program
    key: str


@dataclass(frozen=True)
class Row:
    """A row of a table, which compares the same work of several programs.

    Attributes:
        name: the name for `--rows`.
        title: the name in tables.
        unit: ``/s`` for messages, asks or actors per second, where more is better. For all other units, less is better.
        goal: the promised ratio to ``base``, if any: the least one for ``/s``, and the greatest one for other units.
        figures: the figure of each source.
        base: the source that the goal refers to.
    """

    name: str
    title: str
    unit: Unit
    goal: float | None
    figures: Mapping[Source, Figure]
    base: Source = "limit"


OURS_MESSAGES = Program("casty_trio", "local", ("messages", "plain"))
OURS_MESSAGES_ASYNC = Program("casty_trio", "local", ("messages", "async"))
OURS_MESSAGES_ANNOTATED = Program("casty_trio", "local", ("messages", "annotated"))
OURS_CALLERS = Program("casty_trio", "local", ("callers", "plain"))
OURS_ACTORS = Program("casty_trio", "local", ("actors", "plain"))
OURS_ACTORS_ASYNC = Program("casty_trio", "local", ("actors", "async"))
OURS_TREE = Program("casty_trio", "tree")
OURS_CLIENT = Program("casty_trio", "client", ("trio",))
OURS_CLIENT_ASYNCIO = Program("casty_trio", "client", ("asyncio",))
OURS_CLIENT_NODES = Program("casty_trio", "client", ("trio", str(NODES)))
OURS_ENTITIES = Program("casty_trio", "entities")
OURS_POPULATION = Program("casty_trio", "population")
OURS_REMOTE = Program("casty_trio", "remote", ("plain",))
OURS_REMOTE_TLS = Program("casty_trio", "remote", ("tls",))
OURS_CONTROL = Program("casty_trio", "control_frames", ("plain",))
OURS_CONTROL_TLS = Program("casty_trio", "control_frames", ("tls",))
OURS_FORMING = tuple(Program("casty_trio", "cluster", ("form", str(count))) for count in CLUSTERS)
OURS_IDLE = Program("casty_trio", "cluster", ("idle",))
OURS_CROWD = Program("casty_trio", "crowd")
OURS_DURABLE = Program("casty_trio", "durable", ("sqlite",))
OURS_DURABLE_POSTGRES = Program("casty_trio", "durable", ("postgres",))
OURS_DURABLE_CLIENT = Program("casty_trio", "durable", ("sqlite", "client"))
OURS_DURABLE_POSTGRES_CLIENT = Program("casty_trio", "durable", ("postgres", "client"))
OURS_DURABLE_READS = Program("casty_trio", "durable_reads")
OURS_LARGE_STATE = Program("casty_trio", "large_state")
LIMIT_MESSAGES = Program("limit", "limit_local", ("messages",))
LIMIT_ACTORS = Program("limit", "limit_local", ("actors",))
LIMIT_STOPPABLE = Program("limit", "limit_local", ("stoppable",))
LIMIT_REMOTE = Program("limit", "limit_remote")
LIMIT_DURABLE = Program("limit", "limit_durable")
PYKKA_MESSAGES = Program("pykka", "pykka_local", ("messages",))
PYKKA_CALLERS = Program("pykka", "pykka_local", ("callers",))
XOSCAR_LOCAL = Program("xoscar", "xoscar_actors", ("local",))
XOSCAR_REMOTE = Program("xoscar", "xoscar_actors", ("remote",))
CASTY_DURABLE = Program("casty", "casty_durable", ("sqlite",))
CASTY_DURABLE_POSTGRES = Program("casty", "casty_durable", ("postgres",))
CASTY_DURABLE_CLIENT = Program("casty", "casty_durable", ("sqlite", "client"))
CASTY_DURABLE_POSTGRES_CLIENT = Program("casty", "casty_durable", ("postgres", "client"))
OURS_CALLS = Program("casty_trio", "calls_casty_trio", ("sqlite",))
OURS_CALLS_POSTGRES = Program("casty_trio", "calls_casty_trio", ("postgres",))
OURS_MONITORED_CALLS = Program("casty_trio", "monitored_calls")
CASTY_CALLS = Program("casty", "calls_casty", ("sqlite",))
CASTY_CALLS_POSTGRES = Program("casty", "calls_casty", ("postgres",))
RESTATE_CALLS = Program("restate", "calls_restate")
DBOS_CALLS = Program("dbos", "calls_dbos")
TEMPORAL_CALLS = Program("temporal", "calls_temporal")
RAY_CALLS = Program("ray", "calls_ray")
OURS_WORKFLOWS = Program("casty_trio", "workflows", ("postgres",))
RESTATE_WORKFLOWS = Program("restate", "calls_restate", ("workflows",))
DBOS_WORKFLOWS = Program("dbos", "calls_dbos", ("workflows",))
TEMPORAL_WORKFLOWS = Program("temporal", "calls_temporal", ("workflows",))
OURS_COSTS = {work: Program("casty_trio", "workflow_costs", (work,)) for work in ("steps", "children", "agent", "short")}
BOTH_QUEUES = Program("dbos", "jobs")  # it also measures casty_trio, so that both have the same server
OURS_BACKLOGS = {keys: Program("casty_trio", "backlog", (keys,)) for keys in ("one", "many", "waiting")}
OURS_SNAPSHOT = Program("casty_trio", "hard_loads", ("snapshot", "50000"))
EARLIER_SNAPSHOT = Program("6493cd84", "hard_loads", ("snapshot", "5000"))  # all jobs would take too long
OURS_ROUNDS = Program("casty_trio", "hard_loads", ("rounds",))


def queue_programs(load: str, *sources: Source) -> dict[Source, Program]:
    return {source: Program(source, "queues", (source, load)) for source in sources}


TUNED_QUEUES = queue_programs("tuned", "casty_trio", "celery", "procrastinate", "pgqueuer", "dbos")
DEFAULT_QUEUES = queue_programs("default", "casty_trio", "celery", "procrastinate")
UNEVEN_QUEUES = queue_programs("uneven", "casty_trio", "celery")
OURS_UNEVEN = UNEVEN_QUEUES["casty_trio"]

# Programs that are compared run one after the other, so that a slow minute of the machine affects both.
PROGRAMS = (
    OURS_MESSAGES,
    LIMIT_MESSAGES,
    OURS_MESSAGES_ASYNC,
    OURS_MESSAGES_ANNOTATED,
    PYKKA_MESSAGES,
    XOSCAR_LOCAL,
    OURS_CALLERS,
    PYKKA_CALLERS,
    OURS_ACTORS,
    LIMIT_ACTORS,
    OURS_ACTORS_ASYNC,
    LIMIT_STOPPABLE,
    OURS_TREE,
    OURS_REMOTE,
    OURS_CLIENT,
    LIMIT_REMOTE,
    OURS_CLIENT_ASYNCIO,
    OURS_CLIENT_NODES,
    OURS_REMOTE_TLS,
    XOSCAR_REMOTE,
    OURS_CONTROL,
    OURS_CONTROL_TLS,
    OURS_ENTITIES,
    OURS_POPULATION,
    *OURS_FORMING,
    OURS_IDLE,
    OURS_CROWD,
    OURS_DURABLE,
    CASTY_DURABLE,
    LIMIT_DURABLE,
    OURS_DURABLE_POSTGRES,
    CASTY_DURABLE_POSTGRES,
    OURS_DURABLE_CLIENT,
    CASTY_DURABLE_CLIENT,
    OURS_DURABLE_POSTGRES_CLIENT,
    CASTY_DURABLE_POSTGRES_CLIENT,
    OURS_DURABLE_READS,
    OURS_LARGE_STATE,
    OURS_CALLS_POSTGRES,
    CASTY_CALLS_POSTGRES,
    DBOS_CALLS,
    RESTATE_CALLS,
    OURS_CALLS,
    CASTY_CALLS,
    TEMPORAL_CALLS,
    RAY_CALLS,
    DBOS_WORKFLOWS,
    OURS_WORKFLOWS,
    RESTATE_WORKFLOWS,
    TEMPORAL_WORKFLOWS,
    *OURS_COSTS.values(),
    BOTH_QUEUES,
    *OURS_BACKLOGS.values(),
    OURS_SNAPSHOT,
    OURS_ROUNDS,
    *TUNED_QUEUES.values(),
    *DEFAULT_QUEUES.values(),
    *UNEVEN_QUEUES.values(),
    OURS_MONITORED_CALLS,
)


TREE = f"tree of {1 + BRANCHES * (1 + LEAVES):_} actors, supervised and watched".replace("_", " ")
POPULATION = f"{MANY_ENTITIES:_} entities on one node".replace("_", " ")
MANY_CLIENTS = f"{CROWD:_} clients of one node".replace("_", " ")
SPAWN, MEMORY = "spawn and first message", "memory per idle actor"
TELL, ASK, ASK_64, SPAWNED, KIB = "tell_per_s", "ask_per_s", "ask_64_per_s", "spawn_per_s", "kib_per_actor"
CONTROL = "control_p99_ms"
BUSY = "busy_ask_per_s"
ENTITY_GOAL = 0.67
"""A tell to an entity takes at most one and a half times as long as one to an actor that is not sharded."""
METHOD_GOAL = 0.8
FAN_OUT_GOAL = 2.0
BACKLOG_GOAL = 1.5


def row(name: str, title: str, goal: float | None, **figures: tuple[Program, str]) -> Row:
    """Create a row. The keywords are sources, each with a program and the key of the figure in its output."""
    [(_, key), *_] = figures.values()
    endings: dict[str, Unit] = {"per_s": "/s", "kib_per_actor": "KiB", "_ms": "ms", "_times": "times"}
    endings |= {"kib_per_client": "KiB", "_kib": "KiB", "_mib": "MiB", "_bytes": "B/s", "_s": "s"}
    unit = next(unit for ending, unit in endings.items() if key.endswith(ending))
    return Row(name, title, unit, goal, {source: Figure(*figures[source]) for source in SOURCES if source in figures})


def tell_row(name: str, title: str, goal: float | None, ours: Program) -> Row:
    return row(
        name,
        f"local tell, {title}",
        goal,
        casty_trio=(ours, TELL),
        limit=(LIMIT_MESSAGES, TELL),
        pykka=(PYKKA_MESSAGES, TELL),
        xoscar=(XOSCAR_LOCAL, TELL),
    )


def client_rows(ours: Program, suffix: str, library: str, goals: Sequence[float | None] = (0.75, 0.55, None)) -> list[Row]:
    kinds = [("ask", ASK, "ask, one caller"), ("ask_64", ASK_64, "ask, 64 callers"), ("tell", TELL, "tell")]
    return [
        row(
            f"client_{kind}{suffix}",
            f"client {title}, over TCP, {library}",
            goal,
            casty_trio=(ours, key),
            limit=(LIMIT_REMOTE, key),
            xoscar=(XOSCAR_REMOTE, key),
        )
        for (kind, key, title), goal in zip(kinds, goals, strict=True)
    ]


def entity_row(name: str, title: str, key: str) -> Row:
    """A tell to an entity of this node. The limit is a tell to an actor of this node that is not sharded."""
    plain = (OURS_ENTITIES, "plain_tell_per_s")
    return row(name, f"{title}; the limit is a plain actor", ENTITY_GOAL, casty_trio=(OURS_ENTITIES, key), limit=plain)


def remote_rows(ours: Program, control: Program, suffix: str, over: str, goals: Sequence[float | None]) -> list[Row]:
    kinds = [("ask", ASK, "ask, one caller"), ("ask_64", ASK_64, "ask, 64 callers"), ("tell", TELL, "tell")]
    return [
        row(
            f"remote_{kind}{suffix}",
            f"remote {title}, over {over}",
            goal,
            casty_trio=(ours, key),
            limit=(LIMIT_REMOTE, key),
            xoscar=(XOSCAR_REMOTE, key),
        )
        for (kind, key, title), goal in zip(kinds, goals, strict=True)
    ] + [row(f"control{suffix}", f"control frame under bulk load, over {over}: p99", None, casty_trio=(control, CONTROL))]


CLUSTER_ROWS = (
    *(
        row(
            f"cluster_form_{count}_{start}",
            f"{count} nodes: from the start of {origin} until all agree",
            None,
            casty_trio=(program, f"form_{count}_{start}_s"),
        )
        for count, program in zip(CLUSTERS, OURS_FORMING, strict=True)
        for start, origin in (("first", "the first process"), ("last", "the last node"))
    ),
    row(
        "cluster_idle_cpu",
        f"{IDLE_NODES} idle nodes: CPU time per node and minute",
        None,
        casty_trio=(OURS_IDLE, "idle_cpu_s"),
    ),
    row(
        "cluster_idle_bytes",
        f"{IDLE_NODES} idle nodes: membership and heartbeats, per node",
        None,
        casty_trio=(OURS_IDLE, "idle_bytes"),
    ),
    row(
        "cluster_changing_bytes",
        f"{IDLE_NODES} nodes while one more joins and leaves: membership and heartbeats, per node",
        None,
        casty_trio=(OURS_IDLE, "changing_bytes"),
    ),
)
"""The costs of a cluster of processes. They are not compared with other programs."""

CROWD_ROWS = (
    row(
        "crowd_memory", f"{MANY_CLIENTS}: memory of each at the node", None, casty_trio=(OURS_CROWD, "crowd_kib_per_client")
    ),
    row(
        "crowd_memory_asked",
        f"{MANY_CLIENTS}: memory of each at the node, after their asks",
        None,
        casty_trio=(OURS_CROWD, "crowd_asked_kib_per_client"),
    ),
    row(
        "crowd_own_memory",
        f"{MANY_CLIENTS}: memory of each in its own process",
        None,
        casty_trio=(OURS_CROWD, "crowd_own_kib_per_client"),
    ),
    row("crowd_ask_median", f"{MANY_CLIENTS}: asks, median", None, casty_trio=(OURS_CROWD, "crowd_median_ms")),
    row("crowd_ask_p99", f"{MANY_CLIENTS}: asks, p99", None, casty_trio=(OURS_CROWD, "crowd_p99_ms")),
)
"""The costs of many clients. They are not compared with other programs, either."""

DURABLE_ROWS = (
    *(
        row(
            f"{name}_client_{store.lower()}",
            f"from a client: {title}, {store}",
            None,
            casty_trio=(ours, key),
            casty=(theirs, key),
        )
        for store, ours, theirs in (
            ("SQLite", OURS_DURABLE_CLIENT, CASTY_DURABLE_CLIENT),
            ("PostgreSQL", OURS_DURABLE_POSTGRES_CLIENT, CASTY_DURABLE_POSTGRES_CLIENT),
        )
        for name, title, key in (("durable_ask", "one caller", ASK), ("durable_ask_64", "64 callers on 64 entities", ASK_64))
    ),
    row(
        "durable_ask",
        "one caller, SQLite",
        None,
        casty_trio=(OURS_DURABLE, ASK),
        limit=(LIMIT_DURABLE, ASK),
        casty=(CASTY_DURABLE, ASK),
    ),
    row(
        "durable_ask_first",
        "one caller, the first 1 000 asks in a new file of SQLite",
        None,
        casty_trio=(OURS_DURABLE, "first_ask_per_s"),
        casty=(CASTY_DURABLE, "first_ask_per_s"),
    ),
    row(
        "durable_ask_64",
        "64 callers on 64 entities, SQLite",
        None,
        casty_trio=(OURS_DURABLE, ASK_64),
        limit=(LIMIT_DURABLE, ASK_64),
        casty=(CASTY_DURABLE, ASK_64),
    ),
    row(
        "durable_ask_busy",
        "64 callers on one entity, SQLite",
        None,
        casty_trio=(OURS_DURABLE, BUSY),
        casty=(CASTY_DURABLE, BUSY),
    ),
    *(
        row(
            f"{name}_postgres",
            f"{title}, PostgreSQL",
            None,
            casty_trio=(OURS_DURABLE_POSTGRES, key),
            casty=(CASTY_DURABLE_POSTGRES, key),
        )
        for name, title, key in (
            ("durable_ask", "one caller", ASK),
            ("durable_ask_64", "64 callers on 64 entities", ASK_64),
            ("durable_ask_busy", "64 callers on one entity", BUSY),
        )
    ),
    *(
        row(
            f"durable_read_{place}",
            f"read {title}; the limit is an entity that is not durable",
            None,
            casty_trio=(OURS_DURABLE_READS, f"{place}_durable_per_s"),
            limit=(OURS_DURABLE_READS, f"{place}_plain_per_s"),
        )
        for place, title in (("local", "on the same node"), ("client", "by a client"))
    ),
)
"""Asks whose replies wait until the state of a durable entity is stored, and asks that only read it."""


def call_rows(store: str, ours: Program, *peers: Program) -> list[Row]:
    """Calls of a method from a client. The limit is a hand-written durable behaviour on the same node."""
    with_keys = [peer for peer in peers if peer.source not in ("casty", "ray")]
    loads: list[tuple[str, str, float | None, Sequence[Program]]] = [
        ("call", "one caller", METHOD_GOAL, peers),
        ("call_64", "64 callers on 64 entities", METHOD_GOAL, peers),
        ("await_call_64", "the same, and the method awaits", None, ()),
        ("busy_call", "64 callers on one entity", None, peers),
        ("keyed_call", "one caller, with keys", None, with_keys),
        ("keyed_call_64", "64 callers on 64 entities, with keys", None, with_keys),
        ("keyed_busy_call", "64 callers on one entity, with keys", None, with_keys),
    ]
    rows = []
    for load, title, goal, others in loads:
        key = f"{load}_per_s"
        figures: dict[str, tuple[Program, str]] = {"casty_trio": (ours, key), "limit": (ours, f"behavior_{key}")}
        figures |= {other.source: (other, key) for other in others}
        rows.append(row(f"peers_{load}_{store.lower()}", f"{title}, {store}", goal, **figures))
    return rows


CALL_ROWS = (
    *call_rows(
        "PostgreSQL", OURS_CALLS_POSTGRES, CASTY_CALLS_POSTGRES, RESTATE_CALLS, DBOS_CALLS, TEMPORAL_CALLS, RAY_CALLS
    ),
    *call_rows("SQLite", OURS_CALLS, CASTY_CALLS, RESTATE_CALLS, TEMPORAL_CALLS, RAY_CALLS),
)
"""Calls that change a counter. Restate and Temporal have their own stores, and Ray has none. casty and Ray have no keys."""

WORKFLOW_ROWS = tuple(
    row(
        f"peers_{load}",
        title,
        None,
        casty_trio=(OURS_WORKFLOWS, f"{load}_per_s"),
        restate=(RESTATE_WORKFLOWS, f"{load}_per_s"),
        dbos=(DBOS_WORKFLOWS, f"{load}_per_s"),
        temporal=(TEMPORAL_WORKFLOWS, f"{load}_per_s"),
    )
    for load, title in (("workflow", "workflows, one caller"), ("workflow_64", "workflows, 64 callers"))
)
"""Workflows of three steps, from the start to the result, on PostgreSQL. Restate and Temporal have their own stores."""


def goal_row(name: str, title: str, ours: Program, key: str, goal: float, other: Program | Source) -> Row:
    """A rate with a goal for its ratio to another program, or to the same program with the package of a commit."""
    base = other if isinstance(other, Program) else replace(ours, source=other)
    figures: dict[Source, Figure] = {"casty_trio": Figure(ours, key), base.source: Figure(base, key)}
    return Row(f"peers_goal_{name}", title, "/s", goal, figures, base.source)


GOAL_ROWS = (
    goal_row("busy_call", "64 callers on one entity", OURS_CALLS_POSTGRES, "busy_call_per_s", 2.5, CASTY_CALLS_POSTGRES),
    goal_row("call_64", "64 callers on 64 entities", OURS_CALLS_POSTGRES, "call_64_per_s", 1.1, CASTY_CALLS_POSTGRES),
    goal_row("call", "one caller of an entity", OURS_CALLS_POSTGRES, "call_per_s", 0.55, CASTY_CALLS_POSTGRES),
    goal_row("sharded_ask", "sharded behaviour in memory, one caller", OURS_CLIENT, ASK, 0.9, "63433097"),
    goal_row("sharded_ask_64", "sharded behaviour in memory, 64 callers", OURS_CLIENT, ASK_64, 0.9, "63433097"),
    goal_row("local_ask", "local ask", OURS_MESSAGES, ASK, 1.2, XOSCAR_LOCAL),
    goal_row("large_read", "read of a state of 1 MB", OURS_LARGE_STATE, "read_per_s", 3.5, "f167fcea"),
)
"""The goals that refer to other frameworks and to earlier commits. Calls share the run of their table."""

WORKFLOW_GOAL_ROWS = (
    goal_row("workflow", "workflows of three steps, one caller", OURS_WORKFLOWS, "workflow_per_s", 1.2, DBOS_WORKFLOWS),
    goal_row("workflow_64", "the same, 64 callers", OURS_WORKFLOWS, "workflow_64_per_s", 2.0, RESTATE_WORKFLOWS),
    goal_row("snapshot", "50 000 jobs beside an old snapshot", OURS_SNAPSHOT, "jobs_per_s", 1.0, EARLIER_SNAPSHOT),
    goal_row("snapshot_end", "the last tenth of them", OURS_SNAPSHOT, "last_jobs_per_s", 1.0, EARLIER_SNAPSHOT),
    goal_row("rounds", f"{LOOP_ROUNDS} rounds of a step and a sleep of 10 ms", OURS_ROUNDS, "rounds_per_s", 1.0, "6493cd84"),
)
"""The goals for workflows and jobs. The first two share the run of `WORKFLOW_ROWS`."""

UNEVEN_ROWS = tuple(
    row(f"jobs_{name}", title, goal, casty_trio=(OURS_UNEVEN, f"{name}_s"), limit=(OURS_UNEVEN, f"ideal_{name}_s"))
    for name, title, goal in (("uneven", "uneven jobs on four nodes", 1.05), ("joining", "three of them join late", 1.15))
)
"""The time for short and long jobs. The limit is the computed time of a queue without any costs."""

COST_ROWS = (
    *(
        row(
            f"cost_{work}_{name}",
            f"one of {FAN_OUTS[1]:_} concurrent {work}: {title}".replace("_", " "),
            FAN_OUT_GOAL,
            casty_trio=(OURS_COSTS[work], f"of_{FAN_OUTS[1]}_{unit}"),
            limit=(OURS_COSTS[work], f"of_{FAN_OUTS[0]}_{unit}"),
        )
        for work in ("steps", "children")
        for name, title, unit in (("time", "CPU time", "ms"), ("bytes", "written bytes", "kib"))
    ),
    *(
        row(f"cost_{key}", f"{title}: CPU time", None, casty_trio=(OURS_COSTS[work], f"{key}_ms"))
        for work, key, title in (
            ("agent", "wake", f"waking an agent with {AGENT_TURNS} turns"),
            ("short", "short", "a workflow of three steps, one caller"),
            ("short", "short_64", "a workflow of three steps, 64 callers"),
        )
    ),
)
"""The costs of workflows on one node with SQLite. The limit of a large fan-out is an operation in a small one."""

JOB_ROWS = tuple(
    row(
        f"peers_queue_{name}_{settings}",
        f"{title}; DBOS {described}",
        None,
        casty_trio=(BOTH_QUEUES, f"casty_trio_{key}"),
        dbos=(BOTH_QUEUES, f"dbos_{settings}_{key}"),
    )
    for name, key, title in (
        ("jobs", "jobs_per_s", "jobs"),
        ("keyed_jobs", "keyed_jobs_per_s", f"jobs with {JOB_KEYS} keys"),
        ("first_step", "first_step_ms", "from a start to its step"),
    )
    for settings, described in (("default", "with its defaults"), ("tuned", "tuned"))
)
"""Jobs of one step in a queue, on PostgreSQL."""

QUEUE_ROWS = tuple(
    row(f"peers_jobs_{name}", title, None, **{str(source): (program, key) for source, program in programs.items()})
    for name, title, programs, key in (
        ("tuned", "jobs", TUNED_QUEUES, "jobs_per_s"),
        ("default", "plain `def` jobs with default settings", DEFAULT_QUEUES, "jobs_per_s"),
        ("starts", "single starts", TUNED_QUEUES, "starts_per_s"),
        ("bulk_starts", "starts in bulk", TUNED_QUEUES, "bulk_starts_per_s"),
        ("cpu", "CPU time of all processes for a job and its start", TUNED_QUEUES, "cpu_ms"),
        ("default_cpu", "the same for a plain `def` job with default settings", DEFAULT_QUEUES, "cpu_ms"),
        ("latency", "from a start to its job in an idle queue", TUNED_QUEUES, "latency_ms"),
        ("uneven", "uneven jobs, against the ideal time", UNEVEN_QUEUES, "uneven_times"),
        ("joining", "the same if three workers join late", UNEVEN_QUEUES, "joining_times"),
    )
)
"""The same jobs on other job queues. Celery uses Redis, and the others use PostgreSQL."""

BACKLOG_ROWS = tuple(
    row(
        f"backlog_{keys}_{name}",
        f"{BACKLOGS[1]:_} {described}: {title}".replace("_", " "),
        goal,
        casty_trio=(OURS_BACKLOGS[keys], f"long_{key}"),
        limit=(OURS_BACKLOGS[keys], f"short_{key}"),
    )
    for keys, described in (
        ("one", "queued, one key"),
        ("many", "queued, a key for each"),
        ("waiting", "wait for a message"),
    )
    for name, key, title, goal in (
        ("time", "job_ms", "time for each job", BACKLOG_GOAL),
        ("cpu", "cpu_ms", "CPU time of the node for each job", BACKLOG_GOAL),
        ("memory", "node_mib", "memory of the node", None),
    )
)
"""The costs of a job behind a long backlog, on PostgreSQL. The limit is the same work with a short one."""

MONITORING_ROWS = tuple(
    row(
        f"monitoring_{variant}_{load}",
        f"{title}, {used}",
        goal,
        casty_trio=(OURS_MONITORED_CALLS, f"{variant}_{load}_per_s"),
        limit=(OURS_MONITORED_CALLS, f"plain_{load}_per_s"),
    )
    for variant, used, goal in (("metrics", "with metrics", 0.9), ("traces", "with metrics and traces", None))
    for load, title in (
        ("read_1", "read, one caller"),
        ("read_64", "read, 64 callers"),
        ("add_1", "change, one caller"),
        ("add_64", "change, 64 callers"),
    )
)
"""Calls of a method from a client. The limit is the same call without metrics and traces."""


def loop_row(name: str, title: str, ours: Program, key: str, limit: Program | None = None) -> Row:
    """The same program on each event loop, in all of its processes."""
    figures: dict[str, tuple[Program, str]] = {"casty_trio": (ours, key)}
    for loop in LOOPS:
        arguments = tuple(loop if argument == "trio" else argument for argument in ours.arguments)
        figures[loop] = Program(loop, ours.module, arguments), key
    if limit is not None:
        figures["limit"] = limit, key
    return row(f"loops_{name}", title, None, **figures)


LOOP_ROWS = (
    loop_row("tell", "local tell, plain handler", OURS_MESSAGES, TELL, LIMIT_MESSAGES),
    loop_row("tell_async", "local tell, async handler", OURS_MESSAGES_ASYNC, TELL, LIMIT_MESSAGES),
    loop_row("ask", "local ask, plain handler", OURS_MESSAGES, ASK, LIMIT_MESSAGES),
    loop_row("ask_async", "local ask, async handler", OURS_MESSAGES_ASYNC, ASK, LIMIT_MESSAGES),
    loop_row("ask_64", "local ask, 64 callers", OURS_CALLERS, ASK_64),
    loop_row("spawn", SPAWN, OURS_ACTORS, SPAWNED, LIMIT_ACTORS),
    *(
        loop_row(f"{place}_{name}", f"{title}, from a {place} over TCP", ours, key, LIMIT_REMOTE)
        for place, ours in (("node", OURS_REMOTE), ("client", OURS_CLIENT))
        for name, title, key in (
            ("ask", "ask, one caller", ASK),
            ("ask_64", "ask, 64 callers", ASK_64),
            ("tell", "tell", TELL),
        )
    ),
    *(
        loop_row(f"commit_{place}_{name}", f"ask with a commit, {title}, {where}", ours, key, LIMIT_DURABLE)
        for place, where, ours in (("node", "on the node", OURS_DURABLE), ("client", "from a client", OURS_DURABLE_CLIENT))
        for name, title, key in (("ask", "one caller", ASK), ("ask_64", "64 callers", ASK_64))
    ),
)
"""Messages on Trio, asyncio and uvloop. The commits are those of SQLite."""

ROWS = (
    tell_row("tell", "plain handler", 0.50, OURS_MESSAGES),
    tell_row("tell_async", "async handler", 0.45, OURS_MESSAGES_ASYNC),
    tell_row("tell_annotated", "plain handler, annotations evaluated", None, OURS_MESSAGES_ANNOTATED),
    row(
        "ask",
        "local ask, one caller",
        0.80,
        casty_trio=(OURS_MESSAGES, ASK),
        limit=(LIMIT_MESSAGES, ASK),
        pykka=(PYKKA_MESSAGES, ASK),
        xoscar=(XOSCAR_LOCAL, ASK),
    ),
    row(
        "ask_64",
        "local ask, 64 callers",
        None,
        casty_trio=(OURS_CALLERS, ASK_64),
        pykka=(PYKKA_CALLERS, ASK_64),
        xoscar=(XOSCAR_LOCAL, ASK_64),
    ),
    row("spawn", f"{SPAWN}, plain handler", 0.65, casty_trio=(OURS_ACTORS, SPAWNED), limit=(LIMIT_ACTORS, SPAWNED)),
    row(
        "spawn_async",
        f"{SPAWN}, async handler",
        0.80,
        casty_trio=(OURS_ACTORS_ASYNC, SPAWNED),
        limit=(LIMIT_STOPPABLE, SPAWNED),
    ),
    row("memory", f"{MEMORY}, plain handler", 1.25, casty_trio=(OURS_ACTORS, KIB), limit=(LIMIT_ACTORS, KIB)),
    row(
        "memory_async",
        f"{MEMORY}, async handler",
        1.10,
        casty_trio=(OURS_ACTORS_ASYNC, KIB),
        limit=(LIMIT_STOPPABLE, KIB),
    ),
    row("tree_start", f"{TREE}: until all have started", None, casty_trio=(OURS_TREE, "tree_start_s")),
    row("tree_stop", f"{TREE}: until all have ended", None, casty_trio=(OURS_TREE, "tree_stop_s")),
    row("tree_memory", f"{TREE}: memory per actor", None, casty_trio=(OURS_TREE, "tree_kib_per_actor")),
    *remote_rows(OURS_REMOTE, OURS_CONTROL, "", "TCP", (0.80, 0.65, 0.50)),
    *remote_rows(OURS_REMOTE_TLS, OURS_CONTROL_TLS, "_tls", "TLS", (None, None, None)),
    *client_rows(OURS_CLIENT, "", "Trio"),
    *client_rows(OURS_CLIENT_ASYNCIO, "_asyncio", "asyncio"),
    *client_rows(OURS_CLIENT_NODES, f"_{NODES}_nodes", f"Trio, {NODES} nodes", (None, None, None)),
    entity_row("entity_tell", "tell to an entity of this node", "entity_tell_per_s"),
    entity_row("entity_tell_envelope", "tell to an entity of this node, in an envelope", "envelope_tell_per_s"),
    row("entity_start", f"{POPULATION}: first messages", None, casty_trio=(OURS_POPULATION, "entities_per_s")),
    row("entity_memory", f"{POPULATION}: memory of each", None, casty_trio=(OURS_POPULATION, "entity_kib_per_actor")),
    *LOOP_ROWS,
    *CLUSTER_ROWS,
    *CROWD_ROWS,
    *DURABLE_ROWS,
    *CALL_ROWS,
    *WORKFLOW_ROWS,
    *GOAL_ROWS,
    *WORKFLOW_GOAL_ROWS,
    *UNEVEN_ROWS,
    *COST_ROWS,
    *JOB_ROWS,
    *QUEUE_ROWS,
    *BACKLOG_ROWS,
    *MONITORING_ROWS,
)


def select(patterns: Sequence[str]) -> list[Row]:
    """The rows whose names match one of the patterns. No patterns select all rows.

    Raises:
        ValueError: a pattern matches no row.

    Example:
        >>> [row.name for row in select(["memory*"])]
        ['memory', 'memory_async']
    """
    for pattern in patterns:
        if not any(fnmatch(row.name, pattern) for row in ROWS):
            raise ValueError(f"no row is called {pattern!r}; there are {', '.join(row.name for row in ROWS)}")
    return [row for row in ROWS if not patterns or any(fnmatch(row.name, pattern) for pattern in patterns)]


def with_baseline(row: Row) -> Row:
    """The row with one more figure: that of the same program, with the package of another checkout."""
    ours = row.figures["casty_trio"]
    return replace(row, figures={**row.figures, "baseline": Figure(replace(ours.program, source="baseline"), ours.key)})


def programs_of(rows: Iterable[Row]) -> list[Program]:
    """The programs that these rows need, in the order of their turns. The variants of a program follow it."""
    turns: dict[Program, tuple[int, int]] = {}
    for each in rows:
        for source, figure in each.figures.items():
            original = figure.program if figure.program in PROGRAMS else each.figures["casty_trio"].program
            turns.setdefault(figure.program, (PROGRAMS.index(original), SOURCES.index(source)))
    return sorted(turns, key=turns.__getitem__)
