"""The idempotency key of an ask, and the envelope in which it travels; see `_actors.asks.idempotency_keys`."""

from typing import Annotated, Any

import msgspec


class AskKey(msgspec.Struct, frozen=True, array_like=True):
    """The idempotency key of an ask.

    Attributes:
        text: identifies the ask among those of one actor. It contains the method, or the class of the message.
        fingerprint: the `fingerprint` or `request_fingerprint` of the arguments.
        keep: seconds for which the reply is kept in addition to the usual ten minutes; at most `KEY_LIFETIME` count.
        message: the stored message or the run that keeps the reply for longer, or 0; see `StoredReply.message`.
        round: a retry number for nested calls. If the first call changed nothing (a read or a refusal), a call with a
            higher number runs again instead of getting the stored reply.
    """

    text: str
    fingerprint: Annotated[bytes, msgspec.Meta(max_length=64)]
    keep: Annotated[int, msgspec.Meta(ge=0)] = 0
    message: Annotated[int, msgspec.Meta(ge=1 - 2**63, le=2**63 - 1)] = 0
    round: Annotated[int, msgspec.Meta(ge=0)] = 0


class KeyedMessage(msgspec.Struct, frozen=True):
    """The message of an ask, with its idempotency key."""

    key: AskKey
    message: Any


def without_key(message: object) -> Any:
    """The message in a `KeyedMessage`; any other message as it is."""
    return message.message if isinstance(message, KeyedMessage) else message
