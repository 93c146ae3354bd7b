"""Applies the commands for workflows that entities and the transactions of users have appended to the outbox.

These senders only append, so they lock no run. Any number of processes may deliver concurrently: each starts with the first
row, and the store deletes a row in the transaction of its command. A command that cannot be applied is set aside like a
message for an entity.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import anyio
from msgspec.structs import replace

from casty_trio._actors.metrics.meters import WorkflowMeter
from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.error_text import describe_error
from casty_trio._durable.engine.service import PersistenceService
from casty_trio._durable.engine.store_calls import MAX_REFUSALS
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._stores.runs.outbox import UNDELIVERABLE, decode_command
from casty_trio._stores.runs.records import MAX_PAGE_BYTES, CommandResult, RunCommand, RunRow
from casty_trio._stores.state_store import StateStore
from casty_trio._workflows.commands import ID_IN_USE
from casty_trio._workflows.worker.run.failure_reports import WorkflowFailureReporter
from casty_trio.errors import StoreUnavailableError

POLL_INTERVAL: Final = 1.0
"""Seconds between two looks at the outbox."""

MAX_COMMANDS: Final = 500
"""The maximum number of commands in one transaction."""

type AfterCommands = Callable[[list[RunCommand], list[CommandResult]], None]

type OutboxPage = list[tuple[int, bytes]]
"""The positions and the contents of the first commands in the outbox."""


async def deliver_commands(store: StateStore, gateway: EntityGateway, after_commands: AfterCommands) -> OutboxPage:
    """Apply the next commands of the outbox, and return their rows. It is safe to repeat after an error of the store."""
    rows = await store.runs.outbox(MAX_COMMANDS)
    commands: list[RunCommand] = []
    for position, encoded in rows:
        if (command := decode_command(encoded)) is not None:
            commands.append(replace(command, position=position))
        elif await store.set_command_aside(position, "its bytes are damaged"):
            _log_set_aside(gateway, "a command for a workflow", "its bytes are damaged")
    if commands:
        await _apply(store, gateway, after_commands, commands)
    return rows


def is_full(page: OutboxPage) -> bool:
    """Whether a page has reached one of its limits, so that the outbox may have had more commands when it was read."""
    return len(page) >= MAX_COMMANDS or sum(len(encoded) for _, encoded in page) >= MAX_PAGE_BYTES


async def _apply(store: StateStore, gateway: EntityGateway, after_commands: AfterCommands, batch: list[RunCommand]) -> None:
    """Apply commands in their order. If the store refuses them, halve them until the reason is found."""
    reason = ""
    for _ in range(MAX_REFUSALS if len(batch) == 1 else 1):
        try:
            results = await store.runs.apply(batch)
        except Exception as error:  # each store has its own classes
            if not store.is_refusal(error):
                raise
            reason = f"the store refuses it: {describe_error(error)}"
        else:
            after_commands(batch, results)
            for command, result in zip(batch, results, strict=True):
                _report(gateway, command, result)
            return

    if len(batch) > 1:
        await _apply(store, gateway, after_commands, batch[: len(batch) // 2])
        await _apply(store, gateway, after_commands, batch[len(batch) // 2 :])
    elif await store.set_command_aside(batch[0].position, reason):
        _log_set_aside(gateway, _title(batch[0]), reason)


def _report(gateway: EntityGateway, command: RunCommand, result: CommandResult) -> None:
    """Show that a command has had no effect, because its sender gets no error."""
    if result.verdict in UNDELIVERABLE and command.action != "reply":
        _log_set_aside(gateway, _title(command), UNDELIVERABLE[result.verdict])
    elif result.verdict == "ended" and command.action == "send":
        row = RunRow(number=0, kind=command.kind, id=command.id, run_id=command.run_id)
        reporter = WorkflowFailureReporter(gateway.runtime, row, WorkflowMeter(""), gateway.codec)
        reporter.report_dead_letter(command.body)
    elif (reason := _why_ignored(command, result)) and gateway.runtime.repeat_log.allows("commands without an effect"):
        gateway.runtime.log.warning("%s has had no effect, because %s", _title(command), reason)


def _why_ignored(command: RunCommand, result: CommandResult) -> str:
    """Return why the status of a workflow does not fit a command; empty if the sender has got what it wanted."""
    match command.action, result.verdict:
        case "start", "exists" if command.reuse_id:
            return ID_IN_USE
        case "retry", "exists":
            return "its status is neither failed nor cancelled: retry it only after such an end"
        case "resume", "ended":
            return "it has ended: retry() starts a failed or cancelled one again"
        case _:
            return ""


def _title(command: RunCommand) -> str:
    return f"{command.action} of the workflow {command.kind}/{command.id}"


def _log_set_aside(gateway: EntityGateway, title: str, reason: str) -> None:
    if gateway.runtime.repeat_log.allows("commands that are set aside"):
        gateway.runtime.log.error("%s is set aside: %s. 'python -m casty_trio state messages STORE' lists it", title, reason)


class OutboxDelivery:
    """Delivers the commands of the outbox each second, and immediately after an entity of this node has appended one."""

    def __init__(self, persistence: PersistenceService, gateway: EntityGateway, after_commands: AfterCommands) -> None:
        self._emptied_at = persistence.messages.outbox_emptied_at
        self._calls = persistence.calls
        self._runtime = gateway.runtime
        self._deliver_batch = partial(deliver_commands, self._calls.store, gateway, after_commands)
        self._wakeup = anyio.Event()
        self._lock = anyio.Lock(fast_acquire=True)
        gateway.on_command_stored = self.wake

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        nursery = ServiceNursery(self._runtime.name)
        self._emptied_at["commands"] = self._runtime.clock()
        async with nursery.open():
            nursery.start_soon(self._run, "outbox")
            yield

    @property
    def is_settled(self) -> bool:
        """Whether no delivery is under way or requested."""
        return not (self._wakeup.is_set() or self._lock.locked())

    def wake(self) -> None:
        self._wakeup.set()

    async def deliver(self) -> None:
        """Deliver commands until none is left, or the store fails."""
        async with self._lock:
            with suppress(StoreUnavailableError):  # it is logged, and the next poll tries again
                while await self._calls.attempt("outbox", self._deliver_batch):
                    pass
                self._emptied_at["commands"] = self._runtime.clock()

    async def _run(self) -> None:
        while True:
            self._wakeup = anyio.Event()
            await self.deliver()
            with anyio.move_on_after(POLL_INTERVAL):
                await self._wakeup.wait()
