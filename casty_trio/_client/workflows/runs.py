"""The way from a client to workflows: its own connection to the store, or its contact.

A client with a store uses it, and asks its contact if that fails, for example because its role lacks the rights. Only a wait
for a result goes to the contact first, because nodes are notified of ends. All requests are safe to repeat on the other way.
"""

import math
from contextlib import AbstractAsyncContextManager, suppress
from typing import Final

import anyio
from msgspec.structs import replace

from casty_trio._actors.asks.retries import CONTACT_REQUEST
from casty_trio._actors.tracing.switch import untraced
from casty_trio._base.error_text import describe_error
from casty_trio._base.failures import ClosedDuringAskError
from casty_trio._base.refs.address import ActorAddress
from casty_trio._client.contact_connection import ContactConnection
from casty_trio._client.refs import PAUSE, ClientRefs, ClusterRef
from casty_trio._client.runtime import ClientRuntime, log
from casty_trio._durable.engine.store_calls import RETRY
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._stores.member_directory import StoreDirectory
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._workflows.handle_factory import HandleFactory
from casty_trio._workflows.handles.requests import REQUEST_TIMEOUT, AwaitEnd, RunReply, RunRequest
from casty_trio._workflows.handles.stored_runs import UNSERVED, StoreCall, StoredRuns
from casty_trio._workflows.hints import Hint
from casty_trio.errors import AskError, AskTimeoutError, CastyError, NotConnectedError, StoreUnavailableError

IDLE_TIME: Final = 5.0
"""Seconds without a call after which the connection to the store is closed. A database allows only few connections."""

AVOID_TIME: Final = 60.0
"""Seconds after a failure of the store for which a client with a contact does not try it again."""


class ClientRuns:
    """The `RunGateway` of a client.

    Parameters:
        directory: its store, if it has one.

    Attributes:
        is_closed: whether the client has left its block. Call `wake_requests` after setting it.
    """

    def __init__(self, refs: ClientRefs, gateway: EntityGateway, directory: StoreDirectory | None) -> None:
        self.handles: HandleFactory = HandleFactory(gateway, self)
        self._runtime = refs.runtime
        self._contact = refs.router.contact
        self._ref = _RunsRef(refs)
        self._stored: StoredRuns | None = None
        self._waiting_for_contact: dict[anyio.CancelScope, None] = {}
        self.is_closed: bool = False
        if directory is not None:
            connection = _StoreConnection(self._runtime, self._contact, directory)
            self._stored = StoredRuns(gateway, connection, self._send_hint)

    def use_store(self) -> AbstractAsyncContextManager[None]:
        """Return the block in which a client with a store makes requests there."""
        assert self._stored is not None
        return self._stored.open()

    def wake_requests(self) -> None:
        """Continue the requests that wait for a contact."""
        for scope in self._waiting_for_contact:
            scope.cancel()

    async def request(self, request: RunRequest, timeout: float = REQUEST_TIMEOUT) -> RunReply:
        self._runtime.check_usable()
        clock = self._runtime.actors.clock
        deadline = clock() + timeout
        # `NotConnectedError` says that nothing was sent, so it applies only until the request may have had an effect.
        error_class: type[AskTimeoutError] = NotConnectedError

        while clock() < deadline:
            if self.is_closed:
                raise ClosedDuringAskError(self._runtime.failure or "the client has left its block")

            # A wait for a result prefers the contact: nodes are notified of ends, whereas the client has to poll the store.
            if self._stored is not None and not isinstance(request, AwaitEnd):
                with suppress(_AskContactError):
                    return await self._stored.request(request, deadline - clock())
                error_class = AskTimeoutError
            elif self._contact.connected is None and (reply := await self._wait_for_contact(request, deadline)):
                return reply

            if self._contact.connected is not None:
                error_class = AskTimeoutError
                if reply := await self._ask_contact(request, deadline):
                    return reply

        text = f"{request} has timed out after {timeout:g} s: no node of {self._runtime.system_name} has replied"
        raise error_class(self._runtime.asks.with_refusal(text))

    async def _wait_for_contact(self, request: RunRequest, deadline: float) -> RunReply | None:
        """Return None when there is a contact, unless the store has the reply before."""
        with anyio.CancelScope(deadline=deadline) as scope, suppress(_AskContactError):
            self._waiting_for_contact[scope] = None
            try:
                if self._stored is not None:
                    return await self._stored.request(request, math.inf)
                await anyio.sleep_forever()
            finally:
                del self._waiting_for_contact[scope]
        return None

    async def _ask_contact(self, request: RunRequest, deadline: float) -> RunReply | None:
        """Ask once. Returns None if the request has to be repeated, for example after a failure that may pass."""
        clock = self._runtime.actors.clock
        frame = messages.RunFrame(0, None, messages.pack(request))
        try:
            with untraced():
                reply = await self._runtime.ask(self._ref, lambda _: frame, max(0.0, deadline - clock()), watch=False)
        except AskError as error:
            if not CONTACT_REQUEST.repeats(error):
                raise
            await anyio.sleep_until(min(clock() + PAUSE, deadline))
            return None

        # The contact replies early if no node serves the type, once for each connection and type. So the client needs no
        # polling to learn why it waits.
        unpacked = messages.unpack(RunReply, reply)
        if unpacked.is_unserved and isinstance(request, AwaitEnd):
            log.warning(UNSERVED, request.kind)
            return None
        return unpacked

    def _send_hint(self, hint: Hint) -> None:
        if self._contact.link is not None:
            hint.write_to(self._contact.link)


class _RunsRef(ClusterRef[messages.RunFrame]):
    __slots__ = ()

    @property
    def address(self) -> ActorAddress:
        return ActorAddress(self.runtime.system_name, "/$workflows")

    def frame(self, message: messages.RunFrame, ask: int, timeout: float | None) -> tuple[int, bytes]:
        return FrameKind.RUN_REQUEST, messages.pack(replace(message, ask=ask, budget=timeout))


class _AskContactError(CastyError):
    """The store has failed, and the client has a contact."""


class _StoreConnection:
    """A `RunConnection` that is open only while it is in use."""

    def __init__(self, runtime: ClientRuntime, contact: ContactConnection, directory: StoreDirectory) -> None:
        self.problem: str = ""
        self._runtime = runtime
        self._contact = contact
        self._directory = directory
        self._failures = 0
        self._used_at = -math.inf
        self._closes_later = False

    async def attempt[T](self, call: StoreCall[T]) -> T:
        # The first failure may only show that the database has restarted since the previous call.
        if self._failures > 1 and self._contact.connected is not None and anyio.current_time() < self._used_at + AVOID_TIME:
            raise _AskContactError

        try:
            result = await self._directory.call(call)
        except Exception as error:  # each database has its own exceptions
            self.problem = str(error) if isinstance(error, CastyError) else describe_error(error)
            self._failures += 1
            if self._failures == 2:
                log.info("the client cannot use its store for workflows, so it needs a node: %s", self.problem)
            await anyio.sleep(RETRY.delay(self._failures, self._runtime.env.rng))
            raise StoreUnavailableError(self.problem) from error
        finally:
            self._used_at = anyio.current_time()

        self.problem = ""
        self._failures = 0
        if not self._closes_later:
            self._closes_later = True
            self._runtime.start_soon(self._close_when_idle, "connection to the store")
        return result

    async def _close_when_idle(self) -> None:
        seen = None
        while seen != self._used_at:
            seen = self._used_at
            await anyio.sleep_until(seen + IDLE_TIME)
        self._closes_later = False
        await self._directory.disconnect()
