"""The model, the tools and the provider that the tests of both programs in examples/agent_libraries/ share."""

from collections.abc import Callable
from typing import Any

import anyio
import httpx2
from openai import AsyncOpenAI

from casty_trio import ApplicationError, current_workflow

PLAN: list[list[tuple[str, str, int]]] = [
    [("find-17", "find_order", 17), ("find-18", "find_order", 18)],
    [("refund-17", "refund", 17), ("refund-18", "refund", 18)],
]
"""The tool calls of each turn of the model: id, tool and order. Then it replies with the results that it has got."""


class UnknownOrderError(ApplicationError):
    pass


class Shop:
    """The services behind the model and the tools.

    Attributes:
        turns: the number of turns of `PLAN` that the model follows.
        runs: the name and the `call_id` of each attempt of a step.
        before_request: awaited before each request to the model.
        before_lookup: called with the order that is looked up.
    """

    def __init__(self, turns: int = len(PLAN)) -> None:
        self.turns = turns
        self.runs: list[tuple[str, str]] = []
        self.before_request: Callable[[], Any] = anyio.lowlevel.checkpoint
        self.before_lookup: Callable[[int], object] = lambda order: None

    @property
    def names(self) -> list[str]:
        return sorted(name for name, _ in self.runs)

    def note(self, name: str) -> None:
        self.runs.append((name, current_workflow().call_id))

    async def request(self, results: list[str]) -> list[tuple[str, str, int]] | str:
        turn = len(results) // 2
        self.note(f"model {turn}")
        await self.before_request()
        return PLAN[turn] if turn < self.turns else "; ".join(results)

    def find_order(self, order: int) -> str:
        self.note(f"find {order}")
        self.before_lookup(order)
        return f"lost {order}"

    def refund(self, order: int) -> str:
        self.note(f"refund {order}")
        return f"refunded {order}"


def openai_client(*responses: httpx2.Response, requests: list[httpx2.Request] | None = None) -> AsyncOpenAI:
    """The real client, with a provider that gives these responses and then repeats the last one."""
    left = list(responses)

    def respond(request: httpx2.Request) -> httpx2.Response:
        if requests is not None:
            requests.append(request)
        return left.pop(0) if len(left) > 1 else left[0]

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    return AsyncOpenAI(api_key="key", max_retries=0, http_client=http)
