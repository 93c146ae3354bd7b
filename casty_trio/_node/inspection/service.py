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
from casty_trio._node.runtime.workflows import reply_without_store
from casty_trio._stores.state_store import StateStore
from casty_trio.errors import ActorFailedError, AskError, OverloadedError, RequestRefusedError, UsageError

if TYPE_CHECKING:
    from casty_trio._node.runtime.runtime import ClusterRuntime

MAX_OPEN: Final = 32
"""The maximum number of concurrent requests of clients on one node. Other nodes have a separate limit of this size."""


class InspectionService:
    """Handles the requests of this node's inspector, of its clients, and of other members.

    Parameters:
        cluster: the services of the node.
        store: its store, if it has one.
        report: returns its report.
    """

    def __init__(self, cluster: ClusterRuntime, store: StateStore | None, report: Callable[[], NodeReport]) -> None:
        self._node = node = cluster.node
        self._runtime = node.runtime
        self._own = NodeView(cluster, report)
        self._workflows = cluster.workflows
        store_view = None
        if store is not None and self._workflows is not None:
            store_view = StoreView(store, node.nursery, node.runtime.env, self._workflows.stored.read_workflow)
        self._view = ClusterView(cluster, self._own, store_view)
        self._open = {True: 0, False: 0}  # by `Inspect.is_part`
        node.codec.register(Inspect)
        node.incoming.endpoints[requests.PATH] = self._receive

    def start(self) -> None:
        """Start the task that samples the metrics. It keeps running while the node leaves the cluster."""
        self._node.nursery.start_soon(self._own.take_samples, "history")

    async def handle(self, request: Request, asker: str = "the program") -> bytes:
        """Handle a request for the whole cluster, and return the encoded reply. ``asker`` names its sender in the log."""
        self._runtime.check_running()
        self._runtime.check_loop()
        await checkpoint()
        if isinstance(request, requests.WorkflowRequest):
            if self._workflows is None:
                return requests.pack(reply_without_store(request, self._runtime.node_id))
            return requests.pack(await self._workflows.requests.handle(request, asker, self._view.gather))
        if isinstance(request, requests.SingleAction):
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
