"""The form in which a `RunCommand` waits in the outbox."""

from __future__ import annotations

from typing import Final

import msgspec

from casty_trio._stores.records import StoredMessage
from casty_trio._wire.serialization.protocol_messages import MALFORMED
from casty_trio._workflows.store.records import RunCommand, Verdict

COMMAND: Final = "casty_trio.RunCommand"
"""A command starts with a name and a version like any stored message, so that tools can show it."""

UNDELIVERABLE: Final[dict[Verdict, str]] = {
    "unknown": "UnknownWorkflowError: there is no such workflow",
    "child": "InvalidCallError: a child cannot be retried",
}
"""The verdicts after which a command from the outbox is set aside, unless it is a reply, and the stored reasons."""


def stored_command(command: RunCommand) -> StoredMessage:
    """Return the message with which a commit appends a command to the outbox."""
    return StoredMessage(command.kind, command.id, msgspec.msgpack.encode((COMMAND, 1, command)), is_command=True)


def decode_command(encoded: bytes) -> RunCommand | None:
    """Return the command in a row; None if its bytes are not a command."""
    try:
        return msgspec.msgpack.decode(encoded, type=tuple[str, int, RunCommand])[2]
    except MALFORMED:
        return None
