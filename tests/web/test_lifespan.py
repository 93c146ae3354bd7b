"""`web.install` stops a server whose lifespan has failed. `test_uvicorn.py` shows this with uvicorn."""

import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import anyio
import pytest
from starlette.applications import Starlette
from starlette.types import Message

from casty_trio import ActorSystem, Behaviors, Directive, OneForOneStrategy, web
from tests.web.failing_app import fail

pytestmark = pytest.mark.anyio


@pytest.fixture
def signals() -> Iterator[list[int]]:
    """Handles SIGTERM as a server does."""
    received: list[int] = []
    previous = signal.signal(signal.SIGTERM, lambda number, frame: received.append(number))
    yield received
    signal.signal(signal.SIGTERM, previous)


async def run_lifespan_that_fails(when: str) -> None:
    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        async with ActorSystem() as system:
            escalate = OneForOneStrategy(decider=lambda error: Directive.escalate)
            if when == "startup":
                raise RuntimeError(when)
            if when == "serving":
                system.spawn(Behaviors.supervise(Behaviors.receive(fail), escalate)).tell(when)
            yield
            raise RuntimeError(when)

    events = ["lifespan.startup"] if when == "serving" else ["lifespan.startup", "lifespan.shutdown"]

    async def receive() -> Message:
        if not events:
            await anyio.sleep_forever()
        return {"type": events.pop(0)}

    async def send(message: Message) -> None:
        pass

    app = Starlette(lifespan=lifespan)
    web.install(app)
    with pytest.raises(RuntimeError, match=when):
        await app({"type": "lifespan"}, receive, send)


async def test_failure_of_the_system_stops_the_server(signals: list[int]) -> None:
    await run_lifespan_that_fails("serving")
    assert signals == [signal.SIGTERM]


@pytest.mark.parametrize("when", ["startup", "shutdown"])
async def test_failure_that_the_server_notices_sends_no_signal(signals: list[int], when: str) -> None:
    await run_lifespan_that_fails(when)
    assert signals == []


async def test_process_without_a_server_is_not_killed(signals: list[int], caplog: pytest.LogCaptureFixture) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    await run_lifespan_that_fails("serving")
    assert "SIGTERM" not in caplog.text
