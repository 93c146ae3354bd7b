"""Errors of steps and jobs that repeat the secrets of their arguments (M4)."""

from collections.abc import Callable
from urllib.parse import urlencode

import pytest
from pydantic import SecretBytes, SecretStr

from casty_trio import ApplicationError, Workflow, job, step
from casty_trio.errors import CastyError
from casty_trio.testing import TestSystem
from tests.monitoring.traces import Traces

pytestmark = pytest.mark.anyio

WORD = "tiger".upper()
TOKEN = f"{WORD}/+ \n{WORD}"


class RejectedError(ApplicationError):
    def __init__(self, key: str) -> None:
        super().__init__()
        self.key = key

    def __str__(self) -> str:
        return f"{self.key!r} is wrong"


def with_cause(secret: str) -> Exception:
    error = ValueError("no")
    error.__cause__ = OSError(secret)
    error.__cause__.__context__ = error
    return error


def with_note(secret: str) -> Exception:
    error = ValueError("no")
    error.add_note(secret)
    return error


ERRORS: dict[str, Callable[[str], Exception]] = {
    "message": ConnectionError,
    "repr": KeyError,
    "bytes": lambda secret: ValueError(secret.encode()),
    "url": lambda secret: OSError(urlencode({"key": secret})),
    "long": lambda secret: OSError(secret * 1_000),
    "cause": with_cause,
    "note": with_note,
    "group": lambda secret: ExceptionGroup("tasks", [OSError(secret)]),
    "application": ApplicationError,
    "attribute": RejectedError,
}


@step(attempts=2)
async def pausing(kind: str, token: SecretStr) -> None:
    raise ERRORS[kind](token.get_secret_value())


@step(attempts=2, on_failure="raise")
def raising(kind: str, tokens: list[SecretBytes]) -> None:
    raise ERRORS[kind](tokens[0].get_secret_value().decode())


@job(attempts=2)
async def fetch(kind: str, token: SecretStr) -> None:
    raise ERRORS[kind](token.get_secret_value())


class Pauses(Workflow[str, None]):
    async def run(self, kind: str) -> None:
        await pausing(kind, SecretStr(TOKEN))


class Fails(Workflow[str, None]):
    async def run(self, kind: str) -> None:
        await raising(kind, [SecretBytes(TOKEN.encode())])


@pytest.mark.parametrize("kind", ERRORS)
async def test_error_of_a_step_shows_no_secret_of_its_arguments(
    node: TestSystem, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    """M4."""
    node.serve(Pauses)
    node.serve(Fails)
    node.serve(fetch)
    await node.workflow(Pauses, "a").start(kind)
    await node.workflow(Fails, "a").start(kind)
    started = await node.job(fetch).start(kind, SecretStr(TOKEN))
    await node.advance(10)
    for handle in (node.workflow(Pauses, "a"), node.workflow(Fails, "a"), started):
        with pytest.raises((CastyError, ApplicationError)) as raised:
            await handle.result()
        assert WORD not in f"{raised.value} {raised.value!r} {vars(raised.value)}"
        info = await handle.info()
        assert f"{type(ERRORS[kind]('')).__name__}: " in info.reason
        assert "raise ERRORS[kind]" in info.traceback
        assert "**********" in info.traceback
        assert WORD not in f"{info} {await node.inspector.entity(info.type, info.id)}"
    assert "**********" in caplog.text
    assert WORD not in caplog.text


async def test_span_of_a_step_shows_no_secret() -> None:
    traces = Traces()
    async with TestSystem(settings=traces.settings) as node:
        node.serve(Pauses)
        with traces.span("request"):
            await node.workflow(Pauses, "a").start("message")
        await node.settle()
    shown = traces.one("step Pauses.pausing").to_json()
    assert "ConnectionError: **********" in shown
    assert WORD not in shown
