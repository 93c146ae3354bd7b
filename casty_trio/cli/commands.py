"""The commands of ``python -m casty_trio``, which run and inspect nodes, and create secrets and certificates.

To add a command, write a function that takes the parsed arguments and an `Env`, and add its arguments in `_parser`. Commands
that connect to a cluster as a client are coroutine functions, added by `client_command`. Secrets and keys are read from
files or environment variables, because other users can read command lines.
"""

from __future__ import annotations

import argparse
import inspect
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from operator import methodcaller
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Literal, NoReturn

import anyio
import msgspec
from anyio.abc import TaskGroup
from outcome import Outcome, Value, acapture

from casty_trio import leases
from casty_trio.actors.shutdown_signals import SIGNAL_RECEIVED, termination_signals
from casty_trio.cli import calls
from casty_trio.cli.freeze_monitor import BEAT, open_monitor
from casty_trio.cli.imports import import_object, with_traceback
from casty_trio.cli.loops import LOOPS, run_on
from casty_trio.cli.passwords import check_passwords, hide_arguments
from casty_trio.cli.state import STORE, add_state_commands, create_store, write_json, write_rows
from casty_trio.cli.state_deletion import add_deletion_commands
from casty_trio.cli.state_messages import add_message_commands
from casty_trio.client.client import ClusterClient
from casty_trio.cluster.downing import DowningStrategy, KeepLease, KeepMajority, KeepOldest
from casty_trio.connection_strings import may_contain_password, safe_repr
from casty_trio.discovery import DISCOVERIES, from_text
from casty_trio.discovery.lookups import DEFAULT_PORT, ask_once, parse_address
from casty_trio.entities.entity import Entity
from casty_trio.env import LOOPBACK, Env, RealEnv
from casty_trio.errors import CastyError, DiscoveryError, SettingsError
from casty_trio.event_loop import delay_ctrl_c
from casty_trio.logs import PrefixedLog, library_logger
from casty_trio.model.address import format_address
from casty_trio.model.entity import shard_of
from casty_trio.model.events import TopologySnapshot
from casty_trio.model.member import Member
from casty_trio.model.message_types import signature_of
from casty_trio.model.ref import ActorRef
from casty_trio.serialization.json_values import from_json, to_json
from casty_trio.serialization.pydantic_models import input_name, is_model, parse_model
from casty_trio.serialization.type_inspection import fields_of, is_data, runtime_class
from casty_trio.settings import Settings
from casty_trio.system import ClusteredActorSystem, shutdown_on_signals
from casty_trio.tls import Config
from casty_trio.transport.session import LEAST_BYTES, secret_text
from casty_trio.validation import import_extra, refuse

ClientCommand = Callable[..., Awaitable[int | None]]  # takes the parsed arguments and an `Env`
Programs = dict[str, Callable[[ClusteredActorSystem], object]]  # by their names on the command line

AUTHORITY_DAYS = 3_650
CERTIFICATE_DAYS = 90

FROZEN_AFTER = 30.0
"""The default of ``--frozen-after``, in seconds. The other nodes have removed a blocked node by then."""

OPTIONS = {"insecure=True": "--insecure", "bind_host=": "--bind-host=", "secret=[new, old]": "--secret-file twice"}
"""Python arguments in error texts, and the options to print instead."""

DISCOVERY = f"such as dns:shop.internal?port=25520; the kinds are {', '.join(DISCOVERIES)}"


def main(arguments: Sequence[str] | None = None, env: Env | None = None) -> int:
    """Run a command.

    Parameters:
        arguments: command line without the program's name; by default, that of this process.
        env: access to the clock, randomness and sockets; the real ones by default.

    Returns:
        The exit code: 0, or 1 after an error that was printed, or if the output could not be written. A wrong command line
        exits with 2.

    Examples:
        >>> main(["secret"])  # doctest: +SKIP
        Zm9ydHktdHdvIGFuZCBub3QgYSBieXRlIGxlc3MgMTIzNDU
        0
    """
    replacements = dict(OPTIONS)
    try:
        options = _parser().parse_args(arguments)
        replacements = check_passwords(options) | OPTIONS
        code: int = options.run(options, env if env is not None else RealEnv()) or 0
        sys.stdout.flush()
        return code
    except BrokenPipeError:  # the reader of the output has ended, such as ``head``
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # otherwise, Python reports it again at its end
        return 1
    except (CastyError, OSError) as error:
        text = "".join(f"{line}\n" for line in (error, *getattr(error, "__notes__", ())))
        for original, replacement in replacements.items():
            text = text.replace(original, replacement)
        sys.stderr.write(text)
        return 1


def _parser() -> argparse.ArgumentParser:
    parser = OptionParser(
        prog="python -m casty_trio",
        description="Run nodes, inspect clusters, and create secrets and certificates. Options may also come from "
        "environment variables, such as CASTY_NODE_ID for --node-id.",
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def client_command(name: str, run: ClientCommand, help_text: str, *, has_json: bool = True) -> argparse.ArgumentParser:
        command = commands.add_parser(name, help=help_text)
        command.set_defaults(run=partial(_run_client_command, command, run))
        _add_cluster_options(command, "--contact", "one of its nodes; may be repeated", "finds the nodes and their secret")
        command.add_argument(
            "--timeout", type=float, default=5.0, metavar="SECONDS", help="time limit (default: %(default)s)"
        )
        if has_json:
            command.add_argument("--json", action="store_true", help="as JSON, for programs")
        return command

    client_command("members", _members, "print the members of a cluster and their status")
    shards = client_command("shards", _shards, "print the node of each shard, or of one entity")
    shards.add_argument("entity", nargs="?", metavar="TYPE/ID", help="print only the node on which this entity runs")
    client_command("services", _services, "print the registered services and their actors")
    calls.add_call_arguments(client_command("call", _call, "call a method of an entity, and print JSON", has_json=False))
    ask = client_command("ask", _ask, "send a message to an entity, and print its reply")
    ask.add_argument("entity", metavar="TYPE/ID", help="the sharded type and the id of the entity")
    publish = client_command("publish", _publish, "publish a message to a topic", has_json=False)
    publish.add_argument("topic", metavar="TOPIC", help="its name")
    for command in (ask, publish):
        command.add_argument("message", metavar="MODULE:CLASS", help="the class of the message")
        command.add_argument("fields", nargs="?", default="{}", metavar="JSON", help="its fields, as a JSON object")
    ping = "connect to each node of a cluster, and print the time; exit with 1 if a node does not answer"
    client_command("ping", _ping, ping)
    _add_node(commands)
    discover = commands.add_parser("discover", help="print the nodes that a discovery finds; exit with 1 if it finds none")
    discover.set_defaults(run=_discover)
    discover.add_argument("discovery", nargs="?", metavar="KIND:NAME", help=f"{DISCOVERY}; without it, CASTY_DISCOVERY")
    discover.add_argument("--json", action="store_true", help="as JSON, for programs")
    state_commands = add_state_commands(commands)
    add_message_commands(state_commands)
    add_deletion_commands(state_commands)
    commands.add_parser("secret", help="print a new shared secret").set_defaults(run=_secret)
    _add_cert(commands)
    return parser


def _add_node(commands: Any) -> None:
    parser = commands.add_parser("node", help="run a node until SIGTERM or Ctrl-C")
    parser.set_defaults(run=_node)
    program = "an entity class to serve, or a function to call with the system, which may be async and has to return"
    parser.add_argument("program", nargs="*", metavar="MODULE:NAME", help=program)
    loop = "event loop of the node; libraries for asyncio need asyncio or uvloop (default: %(default)s)"
    parser.add_argument("--loop", choices=LOOPS, default="trio", help=loop)
    _add_cluster_options(parser, "--seed", "a seed node; may be repeated", "keeps durable actors and the members")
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
    parser.add_argument("--role", type=_split, action="extend", default=[], metavar="NAME", help=role)
    parser.add_argument("--config", type=Path, metavar="FILE", help="TOML file with the settings of the node")
    insecure = "accept connections from other machines without authentication"
    parser.add_argument("--insecure", action="store_true", help=insecure)


def _add_cert(commands: Any) -> None:
    cert = commands.add_parser("cert", help="create an authority, or a certificate that it signs")
    cert.set_defaults(run=_cert)
    kinds = cert.add_subparsers(required=True, metavar="KIND")
    ca = kinds.add_parser("ca", help="create an authority: distribute ca.pem, and keep ca.key secret")
    ca.set_defaults(role="authority")
    ca.add_argument("--name", default="casty_trio", help="common name, for people (default: %(default)s)")
    node = kinds.add_parser(
        "node", help="a certificate for the node with this id; without NAME, for every node of the cluster"
    )
    client = kinds.add_parser("client", help="a certificate for clients; NAME is for people only")
    for role, kind in (("node", node), ("client", client)):
        kind.set_defaults(role=role)
        kind.add_argument("name", nargs="?", metavar="NAME")
        kind.add_argument("--cluster", required=True, help="the name of the cluster: the system's name")
        authority = "where ca.pem and ca.key are (default: here)"
        kind.add_argument("--ca", type=Path, default=Path(), metavar="FOLDER", help=authority)
    for kind, days in ((ca, AUTHORITY_DAYS), (node, CERTIFICATE_DAYS), (client, CERTIFICATE_DAYS)):
        out = "where the files are written (default: here)"
        kind.add_argument("--out", type=Path, default=Path(), metavar="FOLDER", help=out)
        kind.add_argument("--days", type=int, default=days, help="days until it expires (default: %(default)s)")


def _add_cluster_options(parser: argparse.ArgumentParser, nodes: str, nodes_help: str, store_help: str) -> None:
    """Add the options of all commands that connect to a cluster. ``nodes`` is the name of the option for addresses."""
    parser.add_argument("--system", required=True, metavar="NAME", help="the cluster's name")
    parser.add_argument("--store", help=f"{store_help}: {STORE}")
    place = parser.add_mutually_exclusive_group()
    place.add_argument(nodes, type=address, action="append", default=[], metavar="HOST:PORT", help=nodes_help)
    place.add_argument("--discovery", metavar="KIND:NAME", help=f"finds such nodes: {DISCOVERY}")
    secret = parser.add_mutually_exclusive_group()
    twice = "with the shared secret; give it twice while the secret is being changed"
    secret.add_argument("--secret-file", type=Path, action="append", default=[], metavar="FILE", help=f"file {twice}")
    secret.add_argument("--secret-env", action="append", default=[], metavar="VARIABLE", help=f"variable {twice}")
    parser.add_argument("--cert", type=Path, metavar="FILE", help="certificate of this node or client")
    parser.add_argument("--key", type=Path, metavar="FILE", help="private key of the certificate")
    parser.add_argument("--ca", type=Path, metavar="FILE", help="certificates of the trusted authorities")


def _split(text: str) -> list[str]:
    return [part.strip() for part in text.split(",")]


def _freeze_limit(text: str) -> float:
    with suppress(ValueError):
        if float(text) >= 1:
            return float(text)
    raise argparse.ArgumentTypeError(f"{text!r} is neither a number of seconds, 1 or more, nor 'inf'")


def address(text: str) -> tuple[str, int]:
    """Parse ``host:port``. An IPv6 address is in brackets."""
    try:
        return parse_address(text, 0, "")
    except DiscoveryError:
        raise argparse.ArgumentTypeError(f"{text!r} is not host:port") from None


def _credentials(options: argparse.Namespace, env: Env) -> dict[str, Any]:
    """Read the secret and the certificates that the command line names, as arguments for a node or client.

    Without an option, the secret is in the variable ``CASTY_SECRET``, if there is one.

    Raises:
        SettingsError: a secret is missing or empty, or the certificates cannot be used.
        OSError: a file cannot be read.
    """
    secrets = {f"--secret-file {path}": path.read_text(encoding="utf-8") for path in options.secret_file}
    secrets |= {f"--secret-env {name}": env.variable(name) or "" for name in options.secret_env}
    if not secrets and (default := env.variable("CASTY_SECRET")) is not None:
        secrets["CASTY_SECRET"] = default
    for where, secret in secrets.items():
        if not secret.strip():
            raise SettingsError(f"{where}: there is no secret")
    files = (options.cert, options.ca, options.key)
    if any(files) and not all(files):
        raise SettingsError("--cert, --key and --ca belong together: give all three, or none")
    return {"secret": list(secrets.values()) or None, "tls": Config.from_paths(*files) if all(files) else None}


# Commands that connect to a cluster as a client


def _run_client_command(
    parser: argparse.ArgumentParser, run: ClientCommand, options: argparse.Namespace, env: Env
) -> int | None:
    if not options.contact and options.discovery is None and options.store is None:
        parser.error("one of the arguments --store --contact --discovery is required")
    return anyio.run(run, options, env, backend="trio")


def _client(
    options: argparse.Namespace, env: Env, *, contacts: Iterable[tuple[str, int]] = (), messages: Iterable[object] = ()
) -> ClusterClient:
    return ClusterClient(
        contacts or options.contact or (None if options.discovery is None else from_text(options.discovery)),
        options.system,
        store=None if options.store is None else create_store(options.store),
        messages=messages,
        connect_timeout=options.timeout,
        env=env,
        **_credentials(options, env),
    )


async def _look(client: ClusterClient) -> TopologySnapshot:
    async with client:  # it is entered once the cluster's state is known
        return client.topology


async def _members(options: argparse.Namespace, env: Env) -> None:
    topology = await _look(_client(options, env))
    rows: list[dict[str, Any]] = [
        {
            "node_id": member.node_id,
            "host": member.host,
            "port": member.port,
            "uid": member.uid,
            "status": str(member.status),
            "roles": list(member.roles),
            "leader": topology.leader is not None and topology.leader.uid == member.uid,
            "unreachable": member in topology.unreachable,
        }
        for member in topology.members
    ]
    table = [
        [
            row["node_id"],
            format_address(row["host"], row["port"]),
            row["status"],
            ",".join(row["roles"]) or "-",
            " ".join(mark for mark in ("leader", "unreachable") if row[mark]),
        ]
        for row in rows
    ]
    write_rows(options, "members", rows, ["NODE", "ADDRESS", "STATUS", "ROLES", ""], table)


async def _shards(options: argparse.Namespace, env: Env) -> None:
    topology = await _look(_client(options, env))
    if options.entity is not None:
        _write_home(options, dict(topology.shard_homes))
        return
    rows = [
        {"type": name, "num_shards": len(homes), "homes": [_home_as_json(home) for home in homes]}
        for name, homes in topology.shard_homes
    ]
    table = [  # one line for each type and member with shards of it, and one for shards without a home
        [name, str(len(homes)), *_place(home), str(homes.count(home))]
        for name, homes in topology.shard_homes
        for home in (*topology.members, None)
        if home in homes
    ]
    write_rows(options, "shards", rows, ["TYPE", "SHARDS", "NODE", "ADDRESS", "HERE"], table)


def _write_home(options: argparse.Namespace, shard_homes: Mapping[str, Sequence[Member | None]]) -> None:
    """Print the node of one entity."""
    shard_type, entity_id = _split_entity(options.entity)
    if shard_type not in shard_homes:
        raise SettingsError(f"the cluster has no sharded type {shard_type!r}")
    homes = shard_homes[shard_type]
    shard = shard_of(entity_id, len(homes))
    row = {"entity": options.entity, "shard": shard, "home": _home_as_json(homes[shard])}
    table = [[options.entity, str(shard), *_place(homes[shard])]]
    write_rows(options, "entities", [row], ["ENTITY", "SHARD", "NODE", "ADDRESS"], table)


def _home_as_json(home: Member | None) -> dict[str, Any] | None:
    return {"node_id": home.node_id, "host": home.host, "port": home.port} if home is not None else None


def _place(home: Member | None) -> list[str]:
    return [home.node_id, format_address(*home.address)] if home is not None else ["-", "-"]


async def _services(options: argparse.Namespace, env: Env) -> None:
    topology = await _look(_client(options, env))
    names = {member.address: member.node_id for member in topology.members}
    rows = [
        {"key": each.key, "node_id": names.get(each.node or ("", 0), "-"), "path": each.path, "uri": each.address.uri}
        for each in topology.registry
    ]
    table = [[row["key"], row["node_id"], row["uri"]] for row in rows]
    write_rows(options, "services", rows, ["SERVICE", "NODE", "ACTOR"], table)


async def _ping(options: argparse.Namespace, env: Env) -> int:
    """Connect to each node in turn, so that the measurements do not disturb each other."""
    topology = await _look(_client(options, env))
    rows: list[dict[str, Any]] = []
    width = max(len(member.node_id) for member in topology.members)
    for member in topology.members:
        begun, error_text = env.now(), None
        try:
            await _look(_client(options, env, contacts=[member.address]))
        except (CastyError, OSError) as error:
            error_text = "; ".join([str(error), *getattr(error, "__notes__", ())])
        time = None if error_text else round((env.now() - begun) * 1_000, 1)
        node = {"node_id": member.node_id, "host": member.host, "port": member.port}
        rows.append({**node, "milliseconds": time, "error": error_text})
        if not options.json:  # at once, because others may not answer
            result = f"no answer: {error_text}" if error_text else f"{time} ms"
            sys.stdout.write(f"{member.node_id:{width}}  {format_address(*member.address)}  {result}\n")
    if options.json:
        write_json({"nodes": rows})
    return int(any(row["error"] for row in rows))


async def _call(options: argparse.Namespace, env: Env) -> int:
    type_name, entity_id = _split_entity(options.entity)
    async with _client(options, env, messages=calls.MESSAGES) as client:
        return await calls.call_method(client, type_name, entity_id, options)


async def _ask(options: argparse.Namespace, env: Env) -> None:
    shard_type, entity_id = _split_entity(options.entity)
    message_class, fields, reply_field = _read_message(options)
    client = _client(options, env, messages=[message_class])

    def create(reply_to: ActorRef[Any] | None = None) -> Any:
        return _create(message_class, fields | ({reply_field: reply_to} if reply_field else {}))

    async with client:
        entity = client.entity_ref(shard_type, entity_id)
        if reply_field:
            reply: Any = await client.ask(entity, create, timeout=options.timeout)
            sys.stdout.write(_format_reply(reply, as_json=options.json) + "\n")
        else:
            entity.tell(create())


def _split_entity(text: str) -> tuple[str, str]:
    """Parse ``TYPE/ID``."""
    shard_type, _, entity_id = text.partition("/")
    if not shard_type or not entity_id:
        raise SettingsError(f"{text!r} is not an entity: write TYPE/ID")
    return shard_type, entity_id


def _format_reply(reply: Any, *, as_json: bool) -> str:
    if not as_json:
        return reply if isinstance(reply, str) else repr(reply)
    return to_json(reply)


async def _publish(options: argparse.Namespace, env: Env) -> None:
    message_class, fields, reply_field = _read_message(options)
    if reply_field:
        raise SettingsError(f"{message_class.__name__} expects a reply, which a publisher cannot receive: ask an entity")
    message = _create(message_class, fields)
    async with _client(options, env, messages=[message_class]) as client:
        client.publish(options.topic, message)


def _read_message(options: argparse.Namespace) -> tuple[type, dict[str, Any], str | None]:
    """Return the class of a message, its fields from the JSON, and the name of the field for the reply ref.

    That is a field of type `ActorRef` that is not in the JSON; None if there is none.

    Raises:
        SettingsError: it is not a class with annotated fields, or the JSON does not match them.
    """
    cls = import_object(options.message)
    if not isinstance(cls, type):
        raise SettingsError(f"{cls!r} is not a message class")
    hints = {field.alias: field.annotation for field in fields_of(cls)} if is_data(cls) else {}
    try:
        fields = msgspec.json.decode(options.fields, type=dict[str, Any])
        if not is_model(cls):  # a model parses its input itself, with its aliases and validators
            fields = {name: from_json(value, hints[name]) for name, value in fields.items()}
    except KeyError as error:
        raise SettingsError(f"{cls.__name__} has no field {error}") from error
    except (ValueError, TypeError, msgspec.MsgspecError) as error:  # in older releases, MsgspecError is not a ValueError
        raise SettingsError(f"{cls.__name__} cannot hold {safe_repr(options.fields):.100}: {error}") from error
    refs = [name for name, hint in hints.items() if name not in fields and runtime_class(hint) is ActorRef]
    return cls, fields, input_name(cls, refs[0]) if refs else None


def _create(cls: type, fields: dict[str, Any]) -> Any:
    try:
        return parse_model(cls, fields) if is_model(cls) else cls(**fields)
    except (TypeError, ValueError) as error:
        raise SettingsError(f"cannot create {cls!r}: {error}") from error


# Other commands


def _discover(options: argparse.Namespace, env: Env) -> int:
    text = options.discovery or env.variable("CASTY_DISCOVERY")
    if not text:
        raise SettingsError("which discovery? Write KIND:NAME, or set CASTY_DISCOVERY")
    found = anyio.run(ask_once, from_text(text), backend="trio")
    if options.json:
        write_json({"nodes": [{"host": host, "port": port} for host, port in found]})
    else:
        sys.stdout.writelines(f"{format_address(host, port)}\n" for host, port in found)
    if not found:
        sys.stderr.write("it has found no node\n")
    return 0 if found else 1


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


def _secret(options: argparse.Namespace, env: Env) -> None:
    sys.stdout.write(f"{secret_text(env.token(LEAST_BYTES))}\n")


def _cert(options: argparse.Namespace, env: Env) -> None:
    import_extra("certs", "cryptography")
    from casty_trio.cli import certificates

    certificates.run(options, env)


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
        **_credentials(options, env),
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


# Options from environment variables


class OptionParser(argparse.ArgumentParser):
    """A parser that reads missing options from environment variables, such as ``CASTY_NODE_ID`` for ``--node-id``.

    An option on the command line also replaces the variables of options that it excludes. If an option may be repeated, its
    variable contains the values, separated by commas.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.allow_abbrev = False  # an abbreviated option would not replace its variable
        self._variables: dict[str, str] = {}
        """The variables from which options were read, by the names of the options."""
        self._has_password = False

    def parse_known_args(  # pyright: ignore[reportIncompatibleMethodOverride] # typeshed has overloads
        self, args: Iterable[str] | None = None, namespace: Any = None
    ) -> Any:
        given = list(sys.argv[1:] if args is None else args)
        present = self._present(given)
        from_variables: list[str] = []
        for action in self._actions:
            if action.option_strings and action.dest != "help" and present.isdisjoint(action.option_strings):
                name = action.option_strings[-1]
                variable = f"CASTY_{name.removeprefix('--').replace('-', '_').upper()}"
                if value := RealEnv().variable(variable):
                    self._variables[name] = variable
                    from_variables += _arguments(name, action, value, variable)
        quotable = given + [each for each in from_variables if not each.startswith("--store=")]
        self._has_password = any(map(may_contain_password, quotable))
        return super().parse_known_args([*from_variables, *given], namespace)

    def error(self, message: str) -> NoReturn:
        """Print an error and the usage, and exit. The error names the variable with a wrong value."""
        if self._has_password:
            message = hide_arguments(message)
        name, _, reason = message.removeprefix("argument ").partition(": ")
        super().error(f"{self._variables[name]}: {reason}" if name in self._variables else message)

    def _present(self, given: Iterable[str]) -> set[str]:
        """The options among some arguments, and those that they exclude."""
        present = {argument.partition("=")[0] for argument in given}
        for group in self._mutually_exclusive_groups:
            names = {name for action in group._group_actions for name in action.option_strings}
            if names & present:
                present |= names
        return present


def _arguments(name: str, action: argparse.Action, value: str, variable: str) -> list[str]:
    """An option with the value of a variable, as the command line would have it."""
    if action.nargs != 0:
        return [f"{name}={part}" for part in (_split(value) if isinstance(action.default, list) else [value])]
    if value.lower() not in ("true", "1", "false", "0"):
        raise SettingsError(f"{variable} is on or off: write true or false, not {safe_repr(value):.50}")
    return [name] if value.lower() in ("true", "1") else []
