"""Encodes and compares the messages of pydantic-ai: ``ModelRequest`` and ``ModelResponse``.

They are dataclasses, but their fields change with most releases, and only pydantic can read their annotations. So they are
encoded as the JSON that pydantic-ai offers for storing them. This module imports it only after the program has done so.
"""

from dataclasses import replace
from importlib import import_module
from typing import Any, Final

_MODULE: Final = "pydantic_ai.messages"


def is_agent_message(cls: object) -> bool:
    return isinstance(cls, type) and cls.__module__ == _MODULE and cls.__name__ in ("ModelRequest", "ModelResponse")


def dump_agent_message(message: object) -> str:
    encoded: bytes = import_module(_MODULE).ModelMessagesTypeAdapter.dump_json([message])
    return encoded[1:-1].decode()


def load_agent_message(cls: type, text: str) -> object:
    """Decode one message of the class ``cls``, or raise a `ValueError`."""
    [message] = import_module(_MODULE).ModelMessagesTypeAdapter.validate_json(f"[{text}]")
    if type(message) is not cls:
        raise ValueError("it is another kind of message")
    return message


def compared_fields(message: Any) -> dict[str, object]:
    """Return the content by which a repeated call recognizes a message: its parts, without times and system prompts.

    A replay creates the requests of an agent again, with the current time, and with the instructions of the current code.
    """
    parts = [part for part in message.parts if part.part_kind != "system-prompt"]
    return {"parts": [replace(part, timestamp=None) if hasattr(part, "timestamp") else part for part in parts]}
