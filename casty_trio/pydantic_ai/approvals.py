"""Waits for external events, such as approvals. Each one is a step that hands out a token, and a ``receive``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Self

from pydantic import JsonValue
from pydantic_ai.durable_exec import ExternalEventError, ExternalEventWaiter
from pydantic_core import PydanticSerializationError, to_jsonable_python

from casty_trio import current_workflow, message
from casty_trio.errors import EncodeError
from casty_trio.pydantic_ai.threads import with_threads


@message("casty_trio.pydantic_ai.Answer")
@dataclass(frozen=True)
class Answer:
    """The message that ends the wait of an agent. Send it to the workflow, with the token that the handler has got.

    It serves ``HandleDeferredToolCalls`` with a handler that takes a token, and ``wait_for_external_event``. Only the first
    answer with a token counts. Others become dead letters when the workflow ends.

    Attributes:
        token: identifies the wait.
        payload: a plain JSON value. `of` creates it from other values.
        refusal: if it is not None, the wait fails with this reason. Then the model learns that its calls were denied.

    Examples:
        ```python
        results = DeferredToolResults(approvals={call_id: True})
        await system.workflow(Support, ticket).send(Answer.of(token, results))
        ```
    """

    token: str
    payload: Any = None
    refusal: str | None = None

    @classmethod
    def of(cls, token: str, value: object) -> Self:
        """Create an answer from ``DeferredToolResults``, or from any other value that pydantic converts to JSON.

        Raises:
            EncodeError: it cannot be converted.
        """
        try:
            return cls(token, to_jsonable_python(value, by_alias=True))
        except PydanticSerializationError as error:
            raise EncodeError(f"an answer needs a value that can be converted to JSON: {error}") from error


class AnswerWaiter(ExternalEventWaiter):
    """Lets the runs of one agent wait for an `Answer`."""

    def __init__(self, agent_name: str) -> None:
        self._agent_name = agent_name

    async def wait(self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None) -> JsonValue:
        workflow = current_workflow()

        async def hand_out_token() -> tuple[str, Any]:
            with with_threads():
                return workflow.call_id, await ask(workflow.call_id)  # the same token in each attempt

        token, payload = await workflow.step(f"{self._agent_name}.ask", hand_out_token, key=name)
        if payload is None:
            answer = await workflow.receive(Answer, timeout=timeout, where={"token": token})
            if answer is None or answer.refusal is not None:
                raise ExternalEventError(f"No answer arrived within {timeout}." if answer is None else answer.refusal)
            payload = answer.payload
        result: JsonValue = payload
        return result
