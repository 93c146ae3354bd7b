"""JSON for events and for the fields of errors."""

from typing import Any, Final

import msgspec


def _simplify(value: Any) -> object:
    """Convert a value that msgspec does not support."""
    if hasattr(value, "model_dump"):  # a model of pydantic, which may not be installed
        return value.model_dump(mode="json")
    return str(value)


_ENCODER: Final = msgspec.json.Encoder(enc_hook=_simplify)


def to_json(value: object) -> bytes:
    """Encode a value as one line of JSON. A value that has no form in JSON is converted with `str`."""
    return _ENCODER.encode(value)
