"""Starts of workflows by a client with a store: while it reaches no node, it stores them as messages for the workflows.

A start goes to a node whenever there is one, because that is faster and its result is exact. Such a start may have taken
effect although it has failed. A stored message lacks the id of the ask, so the workflow cannot recognize it as a repetition.
So a sent start is stored, too, only if a second start would change nothing. That is true as long as the workflow exists, but
not with ``reuse_id=True``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, Unpack

import anyio

from casty_trio._base.failures import describe_error
from casty_trio._base.interfaces.events import Disconnected
from casty_trio._base.interfaces.workflow_handle import StartKeywords
from casty_trio._base.logs import ThrottledLogger
from casty_trio._client.runtime import ClientRuntime, log
from casty_trio._client.streams import ContactStream
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.proxy import EntityTarget, stored_calls
from casty_trio._durable.entities.running_method import current_method
from casty_trio._stores.member_directory import StoreDirectory
from casty_trio._stores.records import StoredMessage
from casty_trio._workflows.handle import ProxyHandle
from casty_trio._workflows.records import WorkflowState
from casty_trio.errors import CastyError, OutcomeUnknownError, StoreUnavailableError, UnknownActorError

A = TypeVar("A")
R = TypeVar("R")

RECONNECT_TIME: Final = 1.0
"""Seconds after the loss of the contact for which the start of a workflow waits for a new contact, before it is stored."""

RETENTION_MARGIN: Final = 600.0
"""Seconds by which a workflow's retention must exceed the timeout of its start, for the start to be safe to repeat.

With a shorter retention, the workflow could end and be deleted before the repetition, and so run twice.
"""


class Start(NamedTuple):
    """A request to start a workflow, in both of its forms: an ask to a node, and messages for the store.

    Attributes:
        ask: asks the workflow's entity to start.
        messages: creates the stored messages that do the same.
        is_idempotent: whether both together start at most one run.
    """

    target: EntityTarget
    ask: Callable[[], Awaitable[bool]]
    messages: Callable[[], list[StoredMessage]]
    reuses_id: bool
    is_idempotent: bool


class StoredStarts:
    """Starts workflows for a client: through a node if there is one, and otherwise by a message in the store.

    Attributes:
        count: the starts that were stored.
    """

    def __init__(self, runtime: ClientRuntime, contact: ContactStream, directory: StoreDirectory) -> None:
        self.count: int = 0
        self._runtime = runtime
        self._contact = contact
        self._directory = directory
        self._log = ThrottledLogger(log, runtime.env.now)
        self._sent: dict[anyio.CancelScope, None] = {}  # the open asks of idempotent starts
        self._had_no_node = False
        runtime.events.add_listener(Disconnected, self._on_disconnected)

    def expect_late_nodes(self) -> None:
        """From now on, store the start of a workflow whose class the nodes do not serve, instead of raising an error.

        Called if the client has started while no node ran. A new node accepts clients before it serves its workflow classes.
        """
        self._had_no_node = True

    async def start(self, start: Start) -> bool:
        """Start a workflow through a node, or store the start if no node can take it. Returns False if it exists already."""
        self._runtime.check_usable()
        if self._contact.connected is None:
            await self._contact.wait_for_next_contact(RECONNECT_TIME)
        if self._contact.connected is None:
            return await self._store(start, was_sent=False)
        was_sent = True
        with anyio.CancelScope() as scope:
            if start.is_idempotent:
                self._sent[scope] = None
            try:
                return await start.ask()
            except UnknownActorError:
                if not self._had_no_node and start.target.type.name not in self._runtime.asks.durable_types:
                    raise  # the program has probably forgotten to serve the class
                was_sent = False
            except OutcomeUnknownError:
                if not start.is_idempotent:
                    raise
            finally:
                self._sent.pop(scope, None)
        return await self._store(start, was_sent=was_sent)

    def _on_disconnected(self, _: Disconnected) -> None:
        self._runtime.call_later(RECONNECT_TIME, self._end_asks_without_contact)

    def _end_asks_without_contact(self) -> None:
        if self._contact.connected is None:
            for scope in self._sent:
                scope.cancel()

    async def _store(self, start: Start, *, was_sent: bool) -> bool:
        target = start.target
        messages = start.messages()
        name = f"{target.type.name}/{target.id}"
        try:
            with anyio.fail_after(target.timeout):
                # The store is opened for each start, one at a time. So many web processes cannot use up the connections of
                # the database, and a fork inherits none. This first connection only reads: a client must never migrate.
                async with self._directory.open_for_cluster() as store:
                    stored = await store.read(target.type.name, target.id)
                    state = None if stored is None or stored.state is None else target.gateway.codec.decode(stored.state)
                    if isinstance(state, WorkflowState) and state.run_id and not (start.reuses_id and state.has_ended):
                        return was_sent  # then this call may have started it
                    await store.open()  # for writing; the layout is current, so this changes no table
                    await store.post(messages)
        except Exception as error:  # each database has its own exceptions
            reason = str(error) if isinstance(error, CastyError) else describe_error(error)
            raise StoreUnavailableError(f"no node can start {name}, and storing the start has failed: {reason}") from error
        self.count += 1
        self._log.warning(target.type.name, "no node can start %s now: its start is stored", name)
        return True


class StoringHandle(ProxyHandle[A, R]):
    """A client's workflow handle whose ``start`` writes the request to the store if no node can be reached."""

    __slots__ = ("_starts",)

    def __init__(
        self, starts: StoredStarts, gateway: EntityGateway, cls: Any, workflow_id: str, timeout: float | None
    ) -> None:
        super().__init__(gateway, cls, workflow_id, timeout)
        self._starts = starts

    async def start(self, argument: Any = None, /, **options: Unpack[StartKeywords]) -> bool:
        ask = partial(super().start, argument, **options)
        if stored_calls.get() is not None or current_method.get() is not None:
            return await ask()  # a step or a method is retried, and only a node recognizes its repeated call
        reuses_id = bool(options.get("reuse_id"))
        is_idempotent = not reuses_id and self._type.options.retention > self._target.timeout + RETENTION_MARGIN

        def messages() -> list[StoredMessage]:
            tracer = self._target.gateway.runtime.tracer
            return [remote.as_stored(values, tracer) for remote, values in self.as_tell("start", (argument,), options)]

        return await self._starts.start(Start(self._target, ask, messages, reuses_id, is_idempotent))
