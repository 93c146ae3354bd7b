"""The real SDK of OpenTelemetry with an exporter in memory, and entities for the tests of traces."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import anyio
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import Sampler
from opentelemetry.trace import Span

from casty_trio import Entity
from casty_trio.settings import TraceSettings


class Traces:
    """A tracer provider of its own, and the spans that have ended."""

    def __init__(self, sampler: Sampler | None = None) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(sampler, shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.settings = TraceSettings(provider=self.provider)

    def span(self, name: str) -> AbstractContextManager[Span]:
        """A span of the program."""
        return self.provider.get_tracer("program").start_as_current_span(name)

    @property
    def spans(self) -> tuple[ReadableSpan, ...]:
        return self._exporter.get_finished_spans()

    def clear(self) -> None:
        self._exporter.clear()

    async def wait_for(self, name: str) -> None:
        with anyio.fail_after(20):
            while not self.named(name):
                await anyio.wait_all_tasks_blocked()

    def named(self, name: str) -> list[ReadableSpan]:
        return [span for span in self.spans if span.name == name]

    def one(self, name: str) -> ReadableSpan:
        [span] = self.named(name)
        return span

    def attribute(self, name: str, key: str) -> object:
        return (self.one(name).attributes or {}).get(key)

    def lineage(self, span: ReadableSpan | str) -> list[str]:
        """The names from the root of a trace down to a span."""
        span = self.one(span) if isinstance(span, str) else span
        if span.parent is None:
            return [span.name]
        ids = span.parent.trace_id, span.parent.span_id
        [parent] = [each for each in self.spans if (each.context.trace_id, each.context.span_id) == ids]
        return [*self.lineage(parent), span.name]

    @property
    def roots(self) -> list[str]:
        return [span.name for span in self.spans if span.parent is None]


@dataclass
class Total:
    amount: int = 0


Hook = Callable[["Till"], Awaitable[Any]]


class Till(Entity[Total]):
    def __init__(self, hook: Hook | None = None) -> None:
        self.hook = hook

    async def add(self, amount: int) -> int:
        self.state.amount += amount
        return self.state.amount

    async def run(self) -> None:
        assert self.hook is not None
        await self.hook(self)
