"""Converts values from and to JSON, for people: the command line. Nodes and stores use MessagePack."""

from __future__ import annotations

from decimal import Decimal
from typing import Any, get_args

import msgspec

from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.types.pydantic_models import is_model, parse_model
from casty_trio._wire.serialization.types.secret_values import unmarked_type
from casty_trio._wire.serialization.types.type_inspection import class_of, runtime_class
from casty_trio._wire.serialization.types.wrapped_types import wrapper_of


def fields_from_json(text: str) -> dict[str, Any]:
    """Decode a JSON object as the input of a model. A number keeps its value, also if a float cannot hold it."""
    return msgspec.json.Decoder(dict[str, Any], float_hook=_exact_number).decode(text)


def from_json(value: object, annotation: Any) -> Any:
    """Convert JSON to a type. ``value`` is decoded, or a `msgspec.Raw`, which keeps all digits of a number for a `Decimal`.

    Raises:
        ValueError: the value does not fit, or JSON cannot express this type.
    """
    try:
        if isinstance(value, msgspec.Raw):
            # A model gets decoded values, so its `Decimal` fields would otherwise see only floats.
            float_hook = _exact_number if _has_model(annotation) else None
            return msgspec.json.Decoder(annotation, dec_hook=_convert_other, float_hook=float_hook).decode(value)
        return msgspec.convert(value, annotation, str_keys=True, dec_hook=_convert_other)
    except (TypeError, msgspec.MsgspecError) as error:  # in older releases, MsgspecError is not a ValueError
        raise ValueError(str(error)) from error


def to_json(value: object) -> str:
    """Return a value as JSON. A secret of pydantic becomes asterisks."""
    return msgspec.json.encode(value, enc_hook=_simplify_other).decode()


def _has_model(annotation: Any) -> bool:
    return is_model(annotation) or any(map(_has_model, get_args(annotation)))


def _exact_number(text: str) -> float | Decimal:
    """Return a JSON number as a float, unless that would change its value."""
    return float(text) if Decimal(repr(float(text))) == Decimal(text) else Decimal(text)


def _convert_other(annotation: Any, value: object) -> Any:
    """Convert a part of the JSON to a type that msgspec does not support."""
    if is_model(annotation):
        return parse_model(annotation, value)
    wrapper = None if runtime_class(annotation) is ActorRef else wrapper_of(annotation)
    if wrapper is None:
        return value  # msgspec refuses it, and names both types
    return wrapper.wrap(from_json(value, unmarked_type(wrapper.part)))


def _simplify_other(value: Any) -> object:
    """Convert a value that JSON does not have."""
    cls = class_of(value)
    if is_model(cls):
        return value.root if cls.__pydantic_root_model__ else dict(value)
    return repr(value) if ActorRef in cls.__mro__ or wrapper_of(cls) is None else str(value)
