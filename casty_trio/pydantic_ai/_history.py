"""Earlier turns of a conversation that are stored outside the journal."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any

from pydantic_ai import ModelMessage, ModelRequest, RunContext, SystemPromptPart

LoadHistory = Callable[[RunContext[Any]], Awaitable[Sequence[ModelMessage]]]


def after_history(history: Sequence[ModelMessage], messages: list[ModelMessage]) -> list[ModelMessage]:
    """Return ``history`` followed by ``messages``, the current turn of the conversation.

    The system prompts in ``history`` are dropped, and the system prompt in ``messages`` moves to the front.
    """
    if not history:
        return messages
    system = [part for each in messages for part in each.parts if isinstance(part, SystemPromptPart)]
    joined = [_without_system_prompt(each) for each in (*history, *messages)]
    return [each for each in (ModelRequest(system), *joined) if each.parts]


def _without_system_prompt(message: ModelMessage) -> ModelMessage:
    if isinstance(message, ModelRequest):
        return replace(message, parts=[part for part in message.parts if not isinstance(part, SystemPromptPart)])
    return message
