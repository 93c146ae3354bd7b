"""Errors on the wire: an ask of another node fails with the same exception class as an ask on one node (K5, L5)."""

import pytest

from casty_trio._base.errors import ShardCountError
from casty_trio._wire.transport import messages
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    AskError,
    AskTimeoutError,
    EncodeError,
    MailboxFullError,
    OutcomeUnknownError,
    OverloadedError,
    ReplyNotSentError,
    RequestRefusedError,
    UnknownActorError,
)

ERRORS: list[type[Exception]] = [
    ActorFailedError,
    ActorStoppedError,
    AskError,
    AskTimeoutError,
    MailboxFullError,
    OutcomeUnknownError,
    OverloadedError,
    ReplyNotSentError,
    RequestRefusedError,
    ShardCountError,
    UnknownActorError,
]


@pytest.mark.parametrize("kind", ERRORS)
def test_error_keeps_its_class_and_text(kind: type[Exception]) -> None:
    """K5: an unknown outcome must not become a refusal, which means that nothing was handled."""
    error = messages.nack_error(messages.unpack(messages.NackFrame, messages.nack(7, kind("for a reason"))))
    assert type(error) is kind
    assert str(error) == "for a reason"


def test_long_reason_fits_into_the_smallest_frame() -> None:
    """L5: so every error reaches the asker."""
    assert len(messages.nack(7, AskError("é€😀" * 1_000))) < 1_000


def test_error_without_a_message_becomes_a_refusal() -> None:
    """L11: a method of a message class may raise an exception whose `str` raises an error."""

    class NoTextError(Exception):
        def __str__(self) -> str:
            raise RuntimeError("no text")

    error = messages.nack_error(messages.unpack(messages.NackFrame, messages.nack(7, NoTextError())))
    assert type(error) is RequestRefusedError


def test_other_errors_become_refusals_or_plain_ask_errors() -> None:
    assert (
        type(messages.nack_error(messages.unpack(messages.NackFrame, messages.nack(7, EncodeError("x")))))
        is RequestRefusedError
    )
    assert type(messages.nack_error(messages.NackFrame(7, "no such code", "x"))) is AskError
