"""Converts the results of steps to JSON.

The model gets the stored result of a tool. With the codec of pydantic-ai, it would lack the aliases of fields, and bytes
would not be Base64. So the model would not see what it sees outside a workflow.
"""

from functools import lru_cache
from types import GenericAlias
from typing import Any, Final

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import CapabilityEvent, CustomEvent
from pydantic_ai.durable_exec import CallToolResult

from casty_trio import NonRetryableError


class _Codec:
    def dump(self, tp: Any, value: object) -> Any:
        try:
            return _adapter(tp).dump_python([value], mode="json", by_alias=tp is CallToolResult or None)[0]
        except (TypeError, ValueError) as error:  # another attempt would cost as much, and fail in the same way
            raise NonRetryableError(f"its result cannot be converted to JSON: {error}") from error

    def load(self, tp: Any, payload: object) -> Any:
        return _adapter(tp).validate_python([payload])[0]


CODEC: Final = _Codec()


def _adapter(tp: Any) -> TypeAdapter[list[Any]]:
    """The pydantic adapter for ``list[tp]``, with bytes as Base64."""
    # A schema has only the classes of events that exist when it is built, and a program may define one after its agent.
    return _build_adapter(tp, _count_classes(CustomEvent) + _count_classes(CapabilityEvent))


def _count_classes(base: type[object]) -> int:
    return 1 + sum(map(_count_classes, base.__subclasses__()))


@lru_cache(maxsize=1024)
def _build_adapter(tp: Any, _event_classes: int) -> TypeAdapter[list[Any]]:
    # The list is needed because pydantic takes no configuration for a dataclass.
    list_type: Any = GenericAlias(list, (tp,))
    return TypeAdapter(list_type, config=ConfigDict(ser_json_bytes="base64", val_json_bytes="base64"))
