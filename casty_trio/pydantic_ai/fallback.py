"""Lets ``ModelFallback`` and other hooks handle a failed request, without losing the run if none of them can.

Hooks are a part of ``run``, so they see only errors that are stored. But a stored error is final: if it left ``run``, each
resume would raise it again. So a request has two phases. First, each error is *offered* to the hooks. If one passes them
all, the request is made again on the first model, as an ordinary step that is retried and then paused.
"""

from __future__ import annotations

from typing import Any

import anyio
from pydantic_ai import ModelResponse, RetryModelRequest, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, WrapModelRequestHandler
from pydantic_ai.models import Model, ModelRequestContext

from casty_trio import current_workflow
from casty_trio.pydantic_ai.model_errors import can_be_stored, is_outcome, requested_delay
from casty_trio.pydantic_ai.steps import offers_errors


def is_in_run() -> bool:
    """Whether the caller is the ``run`` of a workflow. In a step and outside workflows, an agent is an ordinary one."""
    return (workflow := current_workflow(None)) is not None and not workflow.in_step


class _Offer:
    """The phase of one request."""

    def __init__(self, first_model: Model | str, *, is_open: bool) -> None:
        self.first_model, self.is_open = first_model, is_open

    def __call__(self) -> bool:
        return self.is_open


class UnhandledErrors(AbstractCapability[Any]):
    """The outermost capability. It gets the errors that no other one has handled."""

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="outermost")

    @classmethod
    def get_serialization_name(cls) -> None:
        return None

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, handler: WrapModelRequestHandler
    ) -> ModelResponse:
        hooks = {type(each).on_model_request_error for each in ctx.capabilities.values() if each is not self}
        has_hooks = bool(hooks - {AbstractCapability[Any].on_model_request_error})
        offer = _Offer(request_context.model_id or request_context.model, is_open=has_hooks and is_in_run())
        token = offers_errors.set(offer)
        try:
            return await handler(request_context)
        finally:
            offers_errors.reset(token)

    async def on_model_request_error(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, error: Exception
    ) -> ModelResponse:
        offer = offers_errors.get()
        if not (isinstance(offer, _Offer) and offer.is_open and can_be_stored(error)) or is_outcome(error):
            raise error
        offer.is_open = False
        if delay := requested_delay(error):
            await anyio.sleep(delay)
        raise RetryModelRequest(offer.first_model)
