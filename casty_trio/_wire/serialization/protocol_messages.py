"""The encoder and the decoders of protocol messages, which nodes and clients exchange.

All modules that define such messages create their decoders with `strict_decoder`, so that malformed bytes have the same
result everywhere: the connection to the other end is closed. Only for a malformed ref inside a user message, the connection
stays open, and the message is refused.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from casty_trio._base.errors import ProtocolError

type StrictDecoder[T] = Callable[[memoryview | bytes], T]
"""Decodes bytes, or raises an error, in most cases `ProtocolError`."""

MALFORMED: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The errors of msgspec for malformed bytes, including invalid UTF-8 and endless nesting."""

encode_message: Final = msgspec.msgpack.Encoder(enc_hook=str.__str__).encode
"""Encodes a protocol message. Names and ids in it may be of a subclass of `str`, such as `numpy.str_`."""


def strict_decoder(kind: Any, what: str, malformed: type[Exception] = ProtocolError) -> StrictDecoder[Any]:
    """Create a decoder for one type, or for a union of tagged types.

    Parameters:
        kind: the type.
        what: name of the message in error messages.
        malformed: class of the error for malformed bytes.
    """
    decode = msgspec.msgpack.Decoder[Any](kind).decode

    def unpack(body: memoryview | bytes) -> Any:
        try:
            return decode(body)
        except MALFORMED as error:
            raise malformed(f"{what} is malformed: {error}") from error

    return unpack
