"""Receives the requests of inspectors on a node, and checks the permissions of clients."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from anyio.lowlevel import checkpoint

from casty_trio._actors.metrics.reports import NodeReport
from casty_trio._base.error_text import describe_error, escaped
from casty_trio._base.failure_guards import catch_failures
from casty_trio._cluster.remote.connection import PeerConnection, RemoteReplyRef
from casty_trio._monitoring import requests
from casty_trio._monitoring.requests import Inspect, Request
from casty_trio._monitoring.store_view import StoreView
from casty_trio._node.inspection.cluster_view import ClusterView
from casty_trio._node.inspection.node_view import NodeView
from casty_trio._stores.state_store import StateStore
from casty_trio._workflows.monitoring.job_actions import JobActions
from casty_trio._workflows.monitoring.stored_jobs import JobCounts
from casty_trio.errors import (
    ActorFailedError,
    AskError,
    OverloadedError,
    RequestRefusedError,
    StoreUnavailableError,
    UsageError,
)

if TYPE_CHECKING:
    from casty_trio._node.runtime.runtime import ClusterRuntime

MAX_OPEN: Final = 32
"""The maximum number of concurrent requests of clients on one node. Other nodes have a separate limit of this size."""

UNSERVED_COUNTS: Final = 3
"""A worker warns about a type that no node serves after this many reads of the store in a row have found its workflows."""


class InspectionService:
    """Handles the requests of this node's inspector, of its clients, and of other members.

    Parameters:
        cluster: the services of the node.
        store: its store, if it has one.
        report: returns its report.

    Attributes:
        job_counts: the numbers from the store, as they were last read; for the report of the node.
    """

    def __init__(self, cluster: ClusterRuntime, store: StateStore | None, report: Callable[[], NodeReport]) -> None:
        self._node = node = cluster.node
        self._runtime = node.runtime
        self._own = NodeView(cluster, report)
        self._store = None if store is None else StoreView(store, node.nursery, cluster.entities.gateway, node.runtime.env)
        self._view = ClusterView(cluster, self._own, self._store)
        self._jobs = JobActions(cluster)
        self._workflows = cluster.workflows
        self.job_counts: JobCounts = JobCounts()
        self._unserved: dict[str, int] = {}  # for each type, how many counts in a row have found it unserved
        self._open = {True: 0, False: 0}  # by `Inspect.is_part`
        node.codec.register(Inspect)
        node.incoming.endpoints[requests.PATH] = self._receive

    def start(self) -> None:
        """Start the task that samples the metrics. It keeps running while the node leaves the cluster."""
        self._node.nursery.start_soon(partial(self._own.take_samples, self._on_sample), "history")

    def _on_sample(self) -> None:
        for served in self._workflows.served.values():
            served.meter.mark(self._runtime.clock())
        self._read_store()

    def _read_store(self) -> None:
        """Start a task that reads the numbers of workflows and queues for the node's report."""

        async def count(store: StoreView) -> None:
            with suppress(StoreUnavailableError):  # the report keeps the previous numbers
                self.job_counts = await store.job_counts(is_worker=bool(self._workflows.served))
                self._warn_of_unserved_types()

        if self._store is not None:
            self._node.nursery.start_soon(partial(count, self._store), "counts workflows")

    def _warn_of_unserved_types(self) -> None:
        """Log each type once whose workflows keep waiting because no node serves it. Only workers do that."""
        # If this node has left a class to other roles or queues, its work is meant to wait for them (F15).
        served = self._workflows.served
        self._unserved = {kind: self._unserved.get(kind, 0) + 1 for kind in self.job_counts.unserved if kind not in served}
        kinds = ", ".join(kind for kind, counts in self._unserved.items() if counts == UNSERVED_COUNTS)
        if served and kinds:
            self._runtime.log.warning("workflows or jobs wait, but no node serves %s: pass it to serve on a node", kinds)

    async def handle(self, request: Request, asker: str = "the program") -> bytes:
        """Handle a request for the whole cluster, and return the encoded reply. ``asker`` names its sender in the log."""
        self._runtime.check_running()
        self._runtime.check_loop()
        await checkpoint()
        if isinstance(request, requests.ControlPage):
            return requests.pack(await self._view.control_page(request, asker))
        if isinstance(request, requests.JobAction):
            return requests.pack(await self._jobs.act(request, asker))
        if isinstance(request, requests.Action):
            await self._view.act(request, asker)
            return requests.pack(None)
        return requests.pack(await self._view.query(request))

    def _receive(self, connection: PeerConnection, message: object, slot: RemoteReplyRef) -> None:
        try:
            if not isinstance(message, Inspect):
                raise RequestRefusedError(f"{requests.PATH} takes only the requests of an inspector")
            request = self._admit(connection, message)
        except AskError as error:
            slot.fail(error)
            return
        self._open[message.is_part] += 1
        self._node.nursery.start_soon(partial(self._reply, request, slot, is_part=message.is_part), "inspection")

    def _admit(self, connection: PeerConnection, message: Inspect) -> Request:
        try:
            request: Request = msgspec.msgpack.decode(message.request, type=Request)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise RequestRefusedError(f"{self._runtime.node_id} does not know this request: {error}") from error
        if connection.peer is None:
            if not isinstance(request, requests.EncodeStart):
                self._check_permission(connection, is_action=isinstance(request, requests.Action | requests.RecordForm))
            if message.is_part:
                raise RequestRefusedError("only nodes may ask for a part of a reply")
        if self._open[message.is_part] >= MAX_OPEN:
            raise OverloadedError(f"{self._runtime.node_id} is working on {MAX_OPEN} inspections already: try again")
        return request

    def _check_permission(self, connection: PeerConnection, *, is_action: bool) -> None:
        access = self._runtime.all_settings.access
        allows = connection.has_permission
        if not (allows(access.client_operate) or (allows(access.client_inspect) and not is_action)):
            verb = "operate" if is_action else "inspect"
            raise RequestRefusedError(
                f"this client may not {verb} the cluster: start the nodes with --client-{verb}, or in a program with "
                f"ClusteredActorSystem(..., settings=AccessSettings(client_{verb}=True)). To allow only some clients, give "
                "the names of their certificates"
            )

    async def _reply(self, request: Request, slot: RemoteReplyRef, *, is_part: bool) -> None:
        with catch_failures(partial(self._fail, slot)):
            if slot.closed:  # the request has waited while this node was frozen
                reply: bytes | None = None
            elif is_part:
                reply = requests.pack(await self._own.part(request))
            else:
                reply = await self.handle(request, _describe_client(slot.connection))
            if not slot.closed:
                with suppress(UsageError):  # the reply is too large, and the ask has failed
                    slot.tell(reply)
        self._open[is_part] -= 1

    def _fail(self, slot: RemoteReplyRef, error: Exception) -> None:
        if not isinstance(error, AskError):
            self._node.throttled_log.warning("inspection", "an inspection has failed", exc_info=error)
        slot.fail(error if isinstance(error, AskError) else ActorFailedError(describe_error(error)))


def _describe_client(connection: PeerConnection) -> str:
    """Name a client in the log of its actions. A client chooses its own name, so only the certificate proves who it is."""
    client = f"the client {connection.link.peer_name}"
    uris = [escaped(uri) for uri in connection.link.session.peer_uris or () if uri.startswith("casty://")]
    return f"{client} with the certificate {', '.join(uris)}" if uris else client
