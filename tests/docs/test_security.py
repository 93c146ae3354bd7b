"""Tries each cell of the table in the security model, and checks that the table has each kind of request."""

import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias, get_args
from unittest.mock import patch

import anyio
import msgspec
import pytest

from casty_trio import (
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Every,
    Queue,
    ServiceKey,
    Topic,
    job,
    tls,
)
from casty_trio._client.refs import ClientRef
from casty_trio._cluster.remote.connection import CLIENT_KINDS, PeerConnection
from casty_trio._durable.entities.messages import Returned
from casty_trio._durable.entities.serving.json_calls import ArgumentsFromJson, ReplyToJson
from casty_trio._monitoring import requests
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind, kind_name
from casty_trio._workflows.handles.requests import RunRequest
from casty_trio.errors import CastyError, HandshakeError, RequestRefusedError
from casty_trio.settings import AccessSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.durable.entities.notebooks import Notebook, Written
from tests.helpers.internals import node_of
from tests.wire.transport.authority import Authority

PAGE = Path(__file__).parents[2] / "docs/explanation/security.md"
NOTICES = {FrameKind.CANCEL, FrameKind.LEAVING, FrameKind.TERMINATED, FrameKind.WITHDRAWAL, FrameKind.RUN_HINT}
"""Frames that request nothing: they are about the client's own asks, connection and actors, or its writes to the store."""

DENIAL = re.compile(
    "this client may not|AccessSettings.client_data|not exposed to clients|register_topic|its certificate is for"
)
"""Other errors fail the test, so that a broken attempt does not count as a "no"."""


@dataclass(frozen=True)
class Knock:
    reply_to: ActorRef[str]
    other: ActorRef[Any] | None = None


DOORS: ServiceKey[Knock] = ServiceKey("doors")


@job(queue=Queue(limit=10))
async def pay() -> None: ...


@dataclass
class Peer:
    """A client or the node n2, which makes requests to the node n1."""

    api: ClusterClient | ClusteredActorSystem
    n1: ClusteredActorSystem
    sim: Simulation
    certificate: tls.Config

    def forge(self, path: str) -> ActorRef[Any]:
        actor = self.n1.actor_at(path)
        assert actor is not None
        if isinstance(self.api, ClusterClient):
            return ClientRef(self.api._parts.refs, actor.address)
        return node_of(self.api).peers.ref(actor.address, dial=True)


Attempt: TypeAlias = Callable[[Peer], Awaitable[object]]


async def list_cluster(peer: Peer) -> None:
    assert len(peer.api.members) == 2
    assert (peer.api.lookup(DOORS) if isinstance(peer.api, ClusterClient) else await peer.api.lookup(DOORS)).instances


async def call_entity(peer: Peer) -> None:
    assert await peer.api.entity(Notebook, "ann").read() == ["private"]
    ref = peer.api.entity_ref("Notebook", "ann")
    await peer.api.ask(ref, lambda _: ArgumentsFromJson("read", "{}"))
    await peer.api.ask(ref, lambda _: ReplyToJson("write", Returned(b"\x01")))


async def read_entities(peer: Peer) -> None:
    assert [page.lines async for _, page in peer.api.find(Notebook)] == [["private"]]
    assert [each async for each in peer.api.history(peer.api.entity(Notebook, "ann"), Written)] == []


async def control_jobs(peer: Peer) -> None:
    handle = await peer.api.job(pay).start()
    await handle.result()
    await handle.info()
    for _ in range(2):  # the second start reads the first one
        await peer.api.job(pay, id="twice").start()
    await peer.n1.job(pay, delay=3600).start()
    assert await peer.api.find(pay).cancel(force=True)
    await peer.api.inspector._send(requests.EncodeStart("pay", "{}"))


async def change_queue(peer: Peer) -> None:
    await peer.api.queues.set_limits(pay, limit=(limit := peer.sim.env("n1").rng.randrange(1, 1000)))
    assert (await peer.api.queues.info(pay)).limit == limit


async def change_schedule(peer: Peer) -> None:
    await peer.api.schedules.set("bonus", pay, Every(days=1))
    await peer.api.schedules.info("bonus")
    assert await peer.api.schedules.delete("bonus")


async def ask_registered(peer: Peer) -> None:
    ref = peer.api.service_ref("/registered") if isinstance(peer.api, ClusterClient) else peer.forge("/registered")
    await peer.api.ask(ref, Knock)


async def follow_topic(name: str, peer: Peer) -> None:
    topic: Topic[Written] = Topic(name)
    follow = peer.api.follow_topic if isinstance(peer.api, ClusterClient) else peer.api.pubsub.follow
    async with follow(topic, Written) as published:
        peer.n1.pubsub.publish(topic, Written("news"))
        assert await anext(published) == Written("news")


async def follow_value(peer: Peer) -> None:
    async with peer.api.data.counter("visits").changes() as values:
        await anext(values)
        await peer.n1.data.counter("visits").add(1)
        await anext(values)


async def on_missing(action: Awaitable[object]) -> None:
    """Try an action that would destroy its target. It is allowed if the node looks for the target, 404."""
    try:
        await action
    except RequestRefusedError as error:
        if "404" not in str(error):
            raise


async def join(peer: Peer) -> None:
    with patch.object(tls.Config, "check_own"):  # an attacker does not check its own certificate
        env = peer.sim.env("n3")
        async with ClusteredActorSystem(NAME, "n3", PORT, "n3", tls=peer.certificate, env=env) as system:
            node = node_of(system)
            link = await node.connector.dial(node.identity, "n1", PORT)
            link.abandon("it was admitted")


READS: list[Attempt] = [lambda peer: peer.api.data.counter("visits").read(), follow_value]
CHANGES: list[Attempt] = [lambda peer: peer.api.data.counter("visits").add(1)]
ATTEMPTS: dict[str, list[Attempt]] = {
    "list the members and services": [list_cluster],
    "call any entity": [call_entity],
    "read all states and events of entities": [read_entities],
    "start, find, read and control all jobs and workflows": [control_jobs],
    "read and change queues": [change_queue],
    "read and change schedules": [change_schedule],
    "send to services, and to actors that are registered for clients": [
        lambda peer: peer.api.ask(peer.forge("/service"), Knock),
        ask_registered,
    ],
    "follow topics that are registered for clients": [partial(follow_topic, "public")],
    "read and change shared values, by default": READS + CHANGES,
    'read shared values, with `client_data="read"`': READS,
    'change shared values, with `client_data="read"`': CHANGES,
    'use shared values, with `client_data="none"`': READS + CHANGES,
    "use the inspector's queries, such as `tree` and `dead_letters`": [
        lambda peer: peer.api.inspector.cluster(),
        lambda peer: peer.api.inspector.history(),
        lambda peer: peer.api.inspector.top(),
        lambda peer: peer.api.inspector.entity("Notebook", "ann"),
        lambda peer: peer.api.inspector.tree(),
        lambda peer: peer.api.inspector.running("Notebook"),
        lambda peer: peer.api.inspector.network(),
        lambda peer: peer.api.inspector.dead_letters(),
        lambda peer: peer.api.inspector.set_aside(),
        lambda peer: peer.api.inspector.store(),
        lambda peer: peer.api.inspector.workflows(),
        lambda peer: peer.api.inspector.queues(),
        lambda peer: peer.api.inspector.schedules(),
        lambda peer: peer.api.inspector._send(requests.GetWorkers("machine", "host", None)),
        lambda peer: peer.api.inspector._send(requests.CheckSession("session", 0.0)),
    ],
    "use the inspector's actions, such as `discard` and `down`": [
        lambda peer: peer.api.inspector.pause_queue("pay"),
        lambda peer: peer.api.inspector.trigger_schedule("payroll"),
        lambda peer: peer.api.inspector.pause_schedule("payroll"),
        lambda peer: peer.api.inspector.cancel_all(type="pay"),
        lambda peer: peer.api.inspector._send(requests.RecordForm("form", "started", needs_store=True)),
        lambda peer: on_missing(peer.api.inspector.cancel("pay", "404")),
        lambda peer: on_missing(peer.api.inspector.delete_queue("404")),
        lambda peer: on_missing(peer.api.inspector.discard(404)),
        lambda peer: on_missing(peer.api.inspector.drain("404")),
        lambda peer: on_missing(peer.api.inspector.down("404")),
    ],
    "send to other actors, directly or by a forged ref": [
        lambda peer: peer.api.ask(peer.forge("/private"), Knock),
        lambda peer: peer.api.ask(peer.forge("/service"), partial(Knock, other=peer.forge("/private"))),
    ],
    "follow other topics": [partial(follow_topic, "private")],
    "join as a node, with its own certificate": [join],
}


def read_table() -> dict[str, dict[str, str]]:
    """Return the cells by row and column."""
    lines = [line.strip("| ").split(" | ") for line in PAGE.read_text("utf-8").splitlines() if line.startswith("|")]
    return {row: dict(zip(lines[0][1:], cells, strict=True)) for row, *cells in lines[2:]}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tls.Config]:
    ours, theirs = (Authority(tmp_path_factory.mktemp("authority")) for _ in range(2))

    def issue(authority: Authority, role: str, name: str = "") -> tls.Config:
        issued = authority.issue(f"casty://{NAME}/{role}/{name}".rstrip("/"), kind=role)
        return tls.Config.from_paths(authority.write(name or role, issued), ours.cafile)

    return {
        "Stranger": issue(theirs, "client", "operator"),
        "Client": issue(ours, "client", "web"),
        "Client with `client_inspect`": issue(ours, "client", "support"),
        "Client with `client_operate`": issue(ours, "client", "operator"),
        "Node": issue(ours, "node"),
    }


@asynccontextmanager
async def two_nodes(
    sim: Simulation, certificate: tls.Config, **access: Any
) -> AsyncGenerator[tuple[ClusteredActorSystem, ClusteredActorSystem]]:
    settings = AccessSettings(client_inspect=("support",), client_operate=("operator",), **access)
    async with cluster(
        sim, store=MemoryStore(), tls=certificate, insecure=False, settings=settings, messages=[Knock]
    ) as nodes:
        await nodes.form("n1", "n2")
        n1 = nodes.systems["n1"]
        n1.serve(Notebook, [])
        n1.serve(pay)
        door: Behavior[Knock] = Behaviors.receive(lambda _, knock: knock.reply_to.tell("open"))
        n1.spawn(door, "private")
        n1.spawn(Behaviors.discoverable(door, key=DOORS), "service")
        n1.client_receptionist().register_service(n1.spawn(door, "registered"))
        for node in nodes.systems.values():
            node.client_receptionist().register_topic("public", Written)
        await n1.entity(Notebook, "ann").write("private")
        await n1.schedules.set("payroll", pay, Every(days=1))
        await anyio.sleep(1)
        yield n1, nodes.systems["n2"]


def connect(sim: Simulation, certificate: tls.Config) -> ClusterClient:
    return ClusterClient([("n1", PORT)], NAME, tls=certificate, env=sim.env("client"), messages=[Knock])


async def outcome(attempt: Attempt, peer: Peer) -> str:
    try:
        with anyio.fail_after(60):
            await attempt(peer)
    except CastyError as error:
        if not DENIAL.search(str(error)):
            raise
        return "no"
    return "yes"


def test_table_has_the_rows_that_are_tried() -> None:
    assert list(read_table()) == list(ATTEMPTS)


@pytest.mark.parametrize("row", ATTEMPTS)
def test_each_cell_is_true(row: str, certificates: dict[str, tls.Config]) -> None:
    """K7, M3."""

    async def scenario(sim: Simulation) -> None:
        found: dict[str, set[str]] = {}
        async with two_nodes(sim, certificates["Node"], **dict(re.findall(r'`(\w+)="(\w+)"`', row))) as (n1, n2):
            for column, certificate in certificates.items():
                try:
                    async with nullcontext(n2) if column == "Node" else connect(sim, certificate) as api:
                        found[column] = {await outcome(each, Peer(api, n1, sim, certificate)) for each in ATTEMPTS[row]}
                except HandshakeError:
                    found[column] = {"no"}
        assert found == {column: {cell} for column, cell in read_table()[row].items()}

    run(scenario)


def record_requests(node: ClusteredActorSystem, monkeypatch: pytest.MonkeyPatch) -> set[object]:
    """Return a set that gets the kinds of frames, the paths, and the classes of the requests that clients send."""
    seen: set[object] = set()
    on_frame, decode = PeerConnection.on_frame, node_of(node).incoming.decode

    def record_frame(connection: PeerConnection, kind: int, body: memoryview) -> None:
        if connection.peer is None:
            seen.add(kind_name(kind))
            if kind == FrameKind.ACTOR:
                seen.add(messages.unpack_actor(body).path)
            elif kind == FrameKind.DATA:
                seen.add(type(messages.unpack(messages.DataRequest, body).request))
            elif kind == FrameKind.RUN_REQUEST:
                seen.add(type(msgspec.msgpack.decode(messages.unpack(messages.RunFrame, body).request, type=RunRequest)))
        on_frame(connection, kind, body)

    def record_message(connection: PeerConnection, *args: Any, **kwargs: Any) -> object:
        message = decode(connection, *args, **kwargs)
        if connection.peer is None:
            seen.add(type(message))
            if isinstance(message, requests.Inspect):
                seen.add(type(msgspec.msgpack.decode(message.request, type=requests.Request)))
        return message

    monkeypatch.setattr(PeerConnection, "on_frame", record_frame)
    monkeypatch.setattr(node_of(node).incoming, "decode", record_message)
    return seen


def test_table_has_each_kind_of_request(certificates: dict[str, tls.Config], monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(sim: Simulation) -> None:
        async with two_nodes(sim, certificates["Node"]) as (n1, _):
            seen = record_requests(n1, monkeypatch)
            async with connect(sim, certificates["Client"]) as client:
                for row in read_table():
                    for attempt in ATTEMPTS[row]:
                        await outcome(attempt, Peer(client, n1, sim, certificates["Client"]))
            kinds = {
                *map(kind_name, CLIENT_KINDS - NOTICES),
                *node_of(n1).incoming.endpoints,
                *get_args(requests.Request | RunRequest | messages.ValueRequest),
                *(each for each in messages.ShardQuery.__subclasses__() if each.__module__.startswith("casty_trio.")),
            }
        assert not kinds - seen, "try these in ATTEMPTS, in a row of the table that describes them"

    run(scenario)
