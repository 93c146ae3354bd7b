"""The option ``check_serialization``, which passes local messages through the codec."""

from __future__ import annotations

from typing import Any

from casty_trio._actors.asks.ask import AskSlot
from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.refs import REPLY, pack_reply, unpack_reply
from casty_trio.errors import (
    MessageTooLargeError,
)


class SerializationCheck:
    """Copies messages by encoding and decoding them. The reply to a copied message is copied, too.

    With ``check_serialization=True``, local messages pass through it, so that tests find types that cannot be sent.

    Parameters:
        codec: the codec of the node.
        max_message: the size limit of a message in bytes.
        enabled: if false, `copy` returns the message itself.
    """

    def __init__(self, codec: Codec, max_message: int, *, enabled: bool) -> None:
        self._codec = codec
        self._max_message = max_message
        self.enabled: bool = enabled

    def copy(self, message: object) -> Any:
        """Return the message as another node would receive it.

        Raises:
            EncodeError: the message cannot be sent.
            DecodeError: it cannot be received.
        """
        if not self.enabled:
            return message
        found: list[ActorRef[Any]] = []

        def write(ref: ActorRef[Any]) -> tuple[int, bytes]:
            if isinstance(ref, AskSlot):
                ref.copy_reply = self.copy
            found.append(ref)
            return pack_reply(len(found) - 1)

        def read(code: int, payload: memoryview) -> ActorRef[Any]:
            assert code == REPLY  # written above
            return found[unpack_reply(payload)]

        name, body = self._codec.encode(message, write)
        if len(body) > self._max_message:
            raise MessageTooLargeError(f"{name} of {len(body)} bytes exceeds the limit of {self._max_message} bytes")
        copy = self._codec.decode(name, body, read)
        self._codec.check_copy(message, name, copy)
        return copy
