"""The response for each error of a call.

The status tells whether that call has taken effect. The text of an error with a status from 500 on may name nodes and
contain data of the program, so it goes to the log, and not to the client.
"""

from typing import Final

from starlette.responses import Response

from casty_trio._actors.asks.retries import was_not_handled
from casty_trio._base.error_text import error_message
from casty_trio._base.failures import ClosedDuringAskError, UnstorableIdError
from casty_trio._durable.entities.application_errors import fields_of
from casty_trio.errors import (
    ActorFailedError,
    ApplicationError,
    AskError,
    CircularAskError,
    DecodeError,
    EncodeError,
    IndexNotReadyError,
    InvalidCallError,
    KeyReusedError,
    MessageTooLargeError,
    NotEnoughNodesError,
    PoisonMessageError,
    ReplyDecodeError,
    ReplyNotSentError,
    StateVersionError,
    StepFailedError,
    SystemClosedError,
    UnknownWorkflowError,
    UnsupportedTypeError,
    WorkflowInboxFullError,
    WorkflowPausedError,
)
from casty_trio.web._json_values import to_json

STATUSES: Final[dict[type[Exception], int]] = {
    UnknownWorkflowError: 404,
    ApplicationError: 409,
    MessageTooLargeError: 413,
    EncodeError: 422,
    InvalidCallError: 422,
    KeyReusedError: 422,
    UnstorableIdError: 422,
    UnsupportedTypeError: 500,
    ActorFailedError: 500,
    CircularAskError: 500,
    PoisonMessageError: 500,
    StepFailedError: 500,
    WorkflowPausedError: 500,  # not 503, because the workflow has started
    DecodeError: 500,  # a stored state or event that `find` or `history` cannot read
    StateVersionError: 500,
    ReplyDecodeError: 502,
    ReplyNotSentError: 502,
    IndexNotReadyError: 503,
    SystemClosedError: 503,
    WorkflowInboxFullError: 503,
    ClosedDuringAskError: 504,
    AskError: 504,  # unless the message was not handled
    NotEnoughNodesError: 504,
}

# A route may make several calls. The error reveals nothing about the effects of the other ones.
_SERVER_ERRORS: Final = {
    500: ("InternalError", "The request has failed."),
    502: ("ResultLost", "A call of this request has taken effect, but its result cannot be delivered."),
    503: ("Unavailable", "A call of this request has had no effect. Other calls may have taken effect."),
    504: ("OutcomeUnknown", "A call of this request may have taken effect. Try again only with the same idempotency key."),
}

RETRY_AFTER: Final = 1
"""Seconds after which a client should try again."""


def status_of(error: Exception, statuses: dict[type[Exception], int] = STATUSES) -> int:
    """The HTTP status for the nearest class of an error in the table; 500 if the table has none."""
    status = next((statuses[each] for each in type(error).__mro__ if each in statuses), 500)
    return 503 if status == 504 and was_not_handled(error) else status


def error_json(error: Exception, status: int) -> bytes:
    """Return JSON with ``error`` and ``detail``, and for an `ApplicationError` also its values."""
    name, detail = _SERVER_ERRORS.get(status) or (type(error).__name__, error_message(error))
    content: dict[str, object] = {"error": name, "detail": detail}
    if isinstance(error, ApplicationError) and status not in _SERVER_ERRORS:
        content |= {"args": error.args, "fields": {key: value for key, value in fields_of(error).items() if key[0] != "_"}}
    return to_json(content)


def error_response(error: Exception, status: int) -> Response:
    headers = {"Retry-After": str(RETRY_AFTER)} if status == 503 else None
    return Response(error_json(error, status), status, headers, "application/json")
