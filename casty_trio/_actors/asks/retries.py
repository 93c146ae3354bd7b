"""The rules for retrying an ask of a durable entity or an `idempotent` call: after which errors, how soon, and how long."""

from __future__ import annotations

from typing import Final

from casty_trio._base.failures import ClosedDuringAskError
from casty_trio._base.restart_strategies import Backoff
from casty_trio.errors import (
    ActorStoppedError,
    AskError,
    MailboxFullError,
    NotConnectedError,
    NotJoinedError,
    OutcomeUnknownError,
    OverloadedError,
    RequestRefusedError,
    SystemClosedError,
    UnknownActorError,
)

REPEATED_ASKS: Final = Backoff(0.1, 2.0)
"""The delays of `SentEntityAsk.repeat`, `ClientAsks.repeat` and `ProxyMethod.call_with_retries` before the next attempt."""

REPEAT_FOR: Final = 480.0
"""Seconds after its first attempt in which an ask of a durable entity may be repeated. The entity recognizes a repetition by
the stored reply, which is deleted after ten minutes."""

TOO_OLD: Final = "its first attempt is too old: the entity may not recognize another one"
"""The reason for which an ask of a durable entity is not repeated any more."""


def may_be_repeated(error: Exception, repeated: int, *, watched: bool) -> bool:
    """Whether to retry a failed ask of a durable entity, which recognizes a message that it has handled before.

    An `OutcomeUnknownError` is always retried. An `ActorStoppedError` is retried unless ``watched`` is set.
    `MailboxFullError` and `OverloadedError` are retried only if ``repeated`` is above 0: the first attempt may have been
    handled, so the caller must not get an error that means "not handled".

    Parameters:
        error: the error of the last attempt.
        repeated: how often the message was sent again.
        watched: whether the ask also fails with `ActorStoppedError` if the entity has handled the message (``watch=True``).
    """
    if isinstance(error, ActorStoppedError):  # the entity continues elsewhere, for example because its node is down
        return not watched
    return isinstance(error, OutcomeUnknownError) or (repeated > 0 and isinstance(error, MailboxFullError | OverloadedError))


def may_call_again(error: Exception, repeated: int) -> bool:
    """Whether to retry the call of an `idempotent` method at a sharded actor or a singleton; see `may_be_repeated`."""
    # A client's call of a singleton can wait in vain for a crashed node that would have relayed it. An unknown actor is
    # usually a mistake of the program, but not if an earlier attempt has found it.
    was_not_sent = type(error) is AskError or (repeated > 0 and type(error) is UnknownActorError)
    return was_not_sent or may_be_repeated(error, repeated, watched=False)


def was_not_handled(error: Exception) -> bool:
    """Whether the error of an ask proves that no handler has seen its message."""
    unsent = NotConnectedError | NotJoinedError
    unhandled = unsent | MailboxFullError | OverloadedError | RequestRefusedError | UnknownActorError
    is_closed = isinstance(error, SystemClosedError) and not isinstance(error, ClosedDuringAskError)
    return type(error) is AskError or isinstance(error, unhandled) or is_closed


def after_repetition[E: Exception](error: E) -> E | OutcomeUnknownError:
    """Return the error to raise for an ask that was retried, and whose last attempt has failed with ``error``.

    An error that means "not handled" becomes an `OutcomeUnknownError`, because an earlier attempt may have been handled.
    """
    return OutcomeUnknownError(f"an earlier attempt may have been handled: {error}") if was_not_handled(error) else error
