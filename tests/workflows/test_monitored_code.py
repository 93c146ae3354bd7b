"""F11: tools for monitoring may report from ``run``, but their wrappers exempt no I/O of the program."""

import socket
import subprocess
import sys
from collections.abc import Callable, Sequence

import pytest
import sentry_sdk
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult

from tests.monitoring.traces import Traces
from tests.workflows.office import Job, Office, Script

pytestmark = pytest.mark.anyio

DECORATORS: dict[str, Callable[[Script], Script]] = {
    "trace of Sentry": sentry_sdk.trace,
    "monitor of Sentry": sentry_sdk.monitor("orders"),
    "span of OpenTelemetry": Traces().provider.get_tracer("program").start_as_current_span("order"),
}


def use_a_socket() -> None:
    socket.getaddrinfo("127.0.0.1", 9)


@pytest.mark.parametrize("name", DECORATORS)
async def test_decorator_exempts_no_io(office: Office, name: str) -> None:
    """F11."""

    async def script(job: Job) -> None:
        use_a_socket()

    await office.start(DECORATORS[name](script))
    assert "run uses a socket" in await office.reason()


async def test_opentelemetry_exports_the_span_of_a_decorator(office: Office) -> None:
    exported: list[str] = []

    class Exporter(SpanExporter):
        def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
            use_a_socket()
            exported.extend(each.name for each in spans)
            return SpanExportResult.SUCCESS

    provider = Traces().provider
    provider.add_span_processor(SimpleSpanProcessor(Exporter()))

    @provider.get_tracer("program").start_as_current_span("order")
    async def script(job: Job) -> object:
        return await job.act("a")

    assert (await office.run(script), exported) == ("A", ["order"])


WITH_SENTRY = """
import socket, subprocess, sys, anyio, sentry_sdk
from casty_trio import Workflow
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import TestSystem

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        socket.getaddrinfo("127.0.0.1", 9)
        print((envelope.get_event() or {}).get("message", ""))

class Order(Workflow[None, None]):
    async def run(self, _: None) -> None:
        sentry_sdk.trace(sentry_sdk.capture_message)("own report")
        subprocess.run([sys.executable, "-c", "print('effect')"])

async def main():
    async with TestSystem() as system:
        system.serve(Order)
        await system.workflow(Order, "1").start()
        try:
            await system.workflow(Order, "1").result()
        except WorkflowPausedError as error:
            print(error)

sentry_sdk.init("http://key@127.0.0.1:9/1", transport=Transport, auto_enabling_integrations=False, release="1")
anyio.run(main)
"""


def test_sentry_exempts_its_own_report_but_no_function_that_it_has_patched() -> None:
    """F11. The patches last as long as their process."""
    output = subprocess.check_output([sys.executable, "-c", WITH_SENTRY], text=True, timeout=60)
    assert output.startswith("own report")
    assert "run uses a subprocess" in output
    assert "effect" not in output.splitlines()
