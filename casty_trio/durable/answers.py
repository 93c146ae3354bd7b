"""The replies that durable actors store, so that an ask which comes again is answered without its handler.

The stored reply to an ask with an idempotency key is a MessagePack array of the key's fingerprint and the encoded reply.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from casty_trio.actors.keyed_asks import KEY_LIFETIME, AskKey, keyed_ask_id
from casty_trio.actors.refs import ReplySlot, format_ask_id
from casty_trio.errors import DecodeError, EncodeError, KeyReusedError, ReplyNotSentError, StateVersionError
from casty_trio.stores.state_store import StoredAnswer

if TYPE_CHECKING:
    from casty_trio.held_calls import HeldCall
    from casty_trio.serialization.state_codec import StateCodec

REUSED: Final = "the idempotency key was used before with other arguments: use a new key for each new request"


def encode_reply(reply: HeldCall | None, codec: StateCodec) -> bytes:
    """Encode the reply to an ask without a key; empty if there is none, or if it cannot be stored."""
    if reply is not None:
        with suppress(EncodeError):
            return codec.encode(reply.args[0], check=False)  # `repeat_reply` reports what cannot be read
    return b""


def keyed_answer(actor: tuple[str, str], key: AskKey, reply: HeldCall | None, codec: StateCodec) -> StoredAnswer:
    """The answer to an ask with a key. ``actor`` is the kind and id of the asked actor.

    Raises:
        EncodeError: the reply cannot be stored.
    """
    try:
        encoded = b"" if reply is None else codec.encode(reply.args[0])
    except EncodeError as error:
        raise EncodeError(f"the reply to an ask with an idempotency key has to be stored: {error}") from error
    stored = msgspec.msgpack.encode((key.fingerprint, encoded))
    return StoredAnswer(format_ask_id(keyed_ask_id(actor, key)), stored, min(key.keep, KEY_LIFETIME), key.message)


def repeat_reply(path: str, slot: ReplySlot, stored: bytes, codec: StateCodec) -> None:
    """End an ask of the actor at a path with the stored reply, or with the reason why it does not get this reply."""
    try:
        if slot.key is not None:
            fingerprint, stored = msgspec.msgpack.decode(stored, type=tuple[bytes, bytes])
            if fingerprint != slot.key.fingerprint:
                slot.fail(KeyReusedError(f"{path}: {REUSED}"))
                return
        slot.tell(codec.decode(stored))  # raises if the reply is empty
    except (DecodeError, StateVersionError, msgspec.DecodeError):
        slot.fail(ReplyNotSentError(f"{path} has handled the message, but its reply was lost"))
