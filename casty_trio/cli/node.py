"""The command ``node``: its options, and the system that they describe."""

from __future__ import annotations

import argparse
import inspect
import logging
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, suppress
from functools import partial
from operator import methodcaller
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Literal

import anyio
from anyio.abc import TaskGroup
from outcome import Outcome, Value, acapture

from casty_trio import leases
from casty_trio.actors.shutdown_signals import SIGNAL_RECEIVED, termination_signals
from casty_trio.cli.cluster_options import (
    add_cluster_options,
    read_credentials,
)
from casty_trio.cli.freeze_monitor import BEAT, open_monitor
from casty_trio.cli.imports import import_object, with_traceback
from casty_trio.cli.loops import LOOPS, run_on
from casty_trio.cli.option_parser import split_commas
from casty_trio.cli.state import create_store
from casty_trio.cluster.downing import DowningStrategy, KeepLease, KeepMajority, KeepOldest
from casty_trio.discovery import from_text
from casty_trio.discovery.lookups import DEFAULT_PORT
from casty_trio.entities.entity import Entity
from casty_trio.env import LOOPBACK, Env
from casty_trio.errors import SettingsError
from casty_trio.event_loop import delay_ctrl_c
from casty_trio.logs import PrefixedLog, library_logger
from casty_trio.model.address import format_address
from casty_trio.model.message_types import signature_of
from casty_trio.settings import Settings
from casty_trio.system import ClusteredActorSystem, shutdown_on_signals
from casty_trio.validation import refuse

Programs = dict[str, Callable[[ClusteredActorSystem], object]]  # by their names on the command line

FROZEN_AFTER = 30.0
"""The default of ``--frozen-after``, in seconds. The other nodes have removed a blocked node by then."""


def add_node_command(commands: Any) -> None:
    parser = commands.add_parser("node", help="run a node until SIGTERM or Ctrl-C")
    parser.set_defaults(run=_node)
    program = "an entity class to serve, or a function to call with the system, which may be async and has to return"
    parser.add_argument("program", nargs="*", metavar="MODULE:NAME", help=program)
    loop = "event loop of the node; libraries for asyncio need asyncio or uvloop (default: %(default)s)"
    parser.add_argument("--loop", choices=LOOPS, default="trio", help=loop)
    add_cluster_options(parser, "--seed", "a seed node; may be repeated", "keeps durable actors and the members")
    host = f"address for other nodes, and to listen on (default: {LOOPBACK}; with --store alone, the one that reaches it)"
    parser.add_argument("--host", help=host)
    parser.add_argument("--bind-host", metavar="HOST", help="address to listen on, if it is not --host")
    port = f"port for other nodes, and to listen on; 0 for a free one (default: {DEFAULT_PORT}; with --store alone, 0)"
    parser.add_argument("--port", type=int, help=port)
    parser.add_argument("--bind-port", type=int, metavar="PORT", help="port to listen on, if it is not --port")
    parser.add_argument("--node-id", metavar="ID", help="id of the node (default: that of --cert, or HOST-PORT)")
    quorum = "number of nodes that must run before the program is called, and before they found a cluster by --discovery"
    parser.add_argument("--required-quorum", type=int, metavar="NUMBER", help=quorum)
    downing = "which side of a split network continues: 'majority', 'oldest', 'none', or the one that gets a lease, such as"
    downing += " etcd:shop?url=... (default: --store decides; without it, 'majority')"
    parser.add_argument("--downing", default="auto", help=downing)
    on_downed = "what happens if this node is declared down (default: rejoin with --store, otherwise raise)"
    parser.add_argument("--on-downed", choices=("auto", "raise", "rejoin"), default="auto", help=on_downed)
    frozen = "exit if the event loop is blocked for so long, and print where; 'inf' for never (default: %(default)s)"
    parser.add_argument("--frozen-after", type=_freeze_limit, default=FROZEN_AFTER, metavar="SECONDS", help=frozen)
    ready_file = "file for readiness probes: exists after the program has started, while the node runs in its cluster"
    parser.add_argument("--ready-file", type=Path, metavar="FILE", help=ready_file)
    role = "a role of the node, or several with commas; may be repeated"
    parser.add_argument("--role", type=split_commas, action="extend", default=[], metavar="NAME", help=role)
    parser.add_argument("--config", type=Path, metavar="FILE", help="TOML file with the settings of the node")
    insecure = "accept connections from other machines without authentication"
    parser.add_argument("--insecure", action="store_true", help=insecure)


def _freeze_limit(text: str) -> float:
    with suppress(ValueError):
        if float(text) >= 1:
            return float(text)
    raise argparse.ArgumentTypeError(f"{text!r} is neither a number of seconds, 1 or more, nor 'inf'")


def _downing(text: str) -> DowningStrategy | Literal["auto"] | None:
    """The strategy that the command line names."""
    if text == "auto":
        return "auto"
    strategies = {"majority": KeepMajority(), "oldest": KeepOldest(), "none": None}
    if text in strategies:
        return strategies[text]
    if ":" not in text:
        refuse("--downing", text, "'majority', 'oldest', 'none' or a lease, such as etcd:shop?url=...")
    return KeepLease(leases.from_text(text))


def _node(options: argparse.Namespace, env: Env) -> None:
    for name, given in (("CASTY_SEED", options.seed or options.discovery), ("CASTY_ROLE", options.role)):
        if not given and env.variable(f"{name}S"):  # without seeds, each node would found a cluster of its own
            raise SettingsError(f"{name}S is not an option: write {name}")
    seeds = (options.discovery, env.variable("CASTY_SEED"), env.variable("CASTY_DISCOVERY"))
    if "" in seeds and not options.seed and not options.discovery and not options.store and options.required_quorum != 1:
        raise SettingsError("the seeds are empty: name other nodes, or found a cluster with --required-quorum=1")
    programs = {name: _import_program(name, options) for name in options.program if name}
    if options.discovery and not options.store and options.required_quorum is None:
        raise SettingsError(
            "--discovery needs --required-quorum: more than half of all nodes, so that they form one cluster"
        )
    # Seeds and clients without the store have to know the address in advance.
    host, port = (None, 0) if options.store and not options.seed and not options.discovery else (LOOPBACK, DEFAULT_PORT)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")  # unless the program has done it
    for library in ("azure", "httpx"):  # they log each request
        logging.getLogger(library).setLevel(logging.WARNING)
    system = ClusteredActorSystem(
        options.system,
        host if options.host is None else options.host,
        port if options.port is None else options.port,
        options.node_id or None,
        bind_host=options.bind_host,
        bind_port=options.bind_port,
        seed_nodes=options.seed or (from_text(options.discovery) if options.discovery else None),
        required_quorum=options.required_quorum,
        downing=_downing(options.downing),
        on_downed=options.on_downed,
        roles=options.role,
        insecure=options.insecure,
        settings=Settings.from_toml(options.config) if options.config is not None else None,
        env=env,
        store=create_store(options.store) if options.store is not None else None,
        **read_credentials(options, env),
    )
    if options.ready_file is not None:
        options.ready_file.unlink(missing_ok=True)  # a killed process leaves it, and the start may wait for other nodes
        TemporaryFile(dir=options.ready_file.parent).close()  # fails now if the folder is missing or read-only
    with open_monitor(options.frozen_after, options.ready_file) as beat:
        run_on(options.loop, partial(_run_node, system, programs, options, env, beat))


def _import_program(name: str, options: argparse.Namespace) -> Any:
    """Import a function that takes the system. For an entity class, return a function that serves it."""
    program: Any = import_object(name)
    if not callable(program):
        raise SettingsError(f"{name} is {type(program).__name__}, not a function to call with the system")
    if Entity not in getattr(program, "__mro__", ()):
        return program
    if options.store is None:
        raise SettingsError(f"{name} stores its state: add --store, such as --store state.db")
    try:
        signature_of(program).bind()
    except TypeError:
        raise SettingsError(f"{name} needs arguments: name a function that passes them to system.serve(...)") from None
    return methodcaller("serve", program)


async def _run_node(
    system: ClusteredActorSystem, programs: Programs, options: argparse.Namespace, env: Env, beat: Callable[[], None]
) -> None:
    """Start a node, and run it until it gets SIGTERM or SIGINT. ``beat`` shows the monitor that the event loop runs."""

    async def run(tasks: TaskGroup) -> None:
        with anyio.CancelScope() as scope, ExitStack() as start:
            # The start may wait for other nodes. Process 1 of a container ignores SIGTERM, unless something handles it.
            signals = start.enter_context(env.signals(*termination_signals()))
            tasks.start_soon(_cancel_at_signal, system.node_id, signals, start, scope)
            async with system:
                start.close()  # from here on, `shutdown_on_signals` handles them
                async with shutdown_on_signals(system):
                    await _run_programs(system, programs, options)

    result: Outcome[None] = Value(None)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_call_regularly, beat)
        result = await acapture(run, tasks)  # the task group would put an error into a group
        tasks.cancel_scope.cancel()
    result.unwrap()


async def _run_programs(system: ClusteredActorSystem, programs: Programs, options: argparse.Namespace) -> None:
    """Call the functions in order, report that the node is ready, and wait until cancelled."""
    sys.stdout.write(f"{system.node_id} runs at {format_address(*system.self_node.address)}\n")
    sys.stdout.flush()
    for name, program in programs.items():
        with with_traceback(name):
            begun = program(system)
            if inspect.isawaitable(begun):
                await begun
    if options.ready_file is not None:
        await keep_ready_file(system, options.ready_file, must_join=options.store is not None)
    await anyio.sleep_forever()


async def keep_ready_file(system: ClusteredActorSystem, path: Path, *, must_join: bool = False) -> None:
    """Create the ready file. Delete it while the node is in no cluster any more, and when this function is cancelled.

    The file is checked regularly, because the monitor deletes it while the event loop is blocked.

    Without ``must_join``, the node is ready before it has joined for the first time: a discovery may find only ready nodes.
    """

    def update(*, ready: bool) -> None:
        if not ready:
            path.unlink(missing_ok=True)
        elif not path.exists():
            path.touch()

    try:
        while True:
            must_join = must_join or bool(system.members)
            update(ready=bool(system.members) or not must_join)
            await anyio.sleep(BEAT)
    finally:
        update(ready=False)


@delay_ctrl_c
async def _call_regularly(beat: Callable[[], None]) -> None:
    while True:
        beat()
        await anyio.sleep(BEAT)


@delay_ctrl_c
async def _cancel_at_signal(
    node_id: str, signals: AsyncIterator[int], receiver: ExitStack, scope: anyio.CancelScope
) -> None:
    """Do during the start what `shutdown_on_signals` does later."""
    with suppress(anyio.ClosedResourceError):  # the start has ended
        received = signal.Signals(await anext(signals))
        receiver.close()
        PrefixedLog(library_logger("actors"), "node", node_id).info(SIGNAL_RECEIVED, received.name)
        scope.cancel()
