"""Stores a value, and reads it as a restarted program does."""

from typing import Any

import cattrs

from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from tests.wire.serialization.generated_messages import read_ref, write_ref


def state_codec(*types: Any, converter: cattrs.Converter | None = None) -> StateCodec:
    codec = StateCodec(Codec(converter=converter), write_ref, read_ref)
    codec.declare(*types)
    return codec


def reloaded(value: Any, *types: Any, converter: cattrs.Converter | None = None) -> Any:
    """The value after a restart of a program that declares these types, by default the class of the value."""
    types = types or (type(value),)
    return state_codec(*types, converter=converter).decode(state_codec(*types, converter=converter).encode(value))
