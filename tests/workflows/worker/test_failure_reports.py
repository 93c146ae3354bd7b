"""The failures of workflows in the log, in Sentry and in `info`."""

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from types import new_class
from typing import Any

import anyio
import pytest
import sentry_sdk
from pydantic import SecretStr
from sentry_sdk.integrations.logging import LoggingIntegration

from casty_trio import ApplicationError, Queue, Workflow, step
from casty_trio.errors import StepFailedError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import DeclinedError, Job, Office, Script, decline, fail, wait_for_approval

pytestmark = [pytest.mark.anyio, long_on_asyncio]

TOKEN = "tiger".upper()  # Sentry sends lines of this file, so none may contain it


@pytest.fixture
def events() -> Iterator[list[Any]]:
    """The events of Sentry. It also makes events from logged errors, and removes no duplicates."""
    sent: list[Any] = []
    sentry_sdk.init(
        dsn="http://key@127.0.0.1:9/1",
        before_send=lambda event, _: sent.append(event),
        default_integrations=False,
        integrations=[LoggingIntegration(level=None, event_level=logging.ERROR)],
        send_client_reports=False,
        release="1",
    )
    yield sent
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def errors_in(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [each for each in caplog.records if each.levelno == logging.ERROR]


async def fail_after_a_step(job: Job) -> None:
    try:
        await job.risk("fail")
    except StepFailedError:
        await decline(job)


FAILURES: dict[str, tuple[Script, type[Exception], str]] = {
    "step fails": (lambda job: job.risk("fail"), ConnectionError, "fail"),
    "step pauses": (lambda job: job.act("fail"), ConnectionError, "fail"),
    "step declines": (lambda job: job.act("decline"), DeclinedError, "decline"),
    "run pauses": (fail, ConnectionError, "fail"),
    "run declines": (fail_after_a_step, DeclinedError, "decline"),
}


@pytest.mark.parametrize("case", FAILURES)
async def test_failure_is_reported_once_with_its_original_exception(
    events: list[Any], office: Office, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    script, error, function = FAILURES[case]
    await office.start(script, fail=fail, decline=decline)
    await anyio.sleep(10)
    [event] = events
    exception = event["exception"]["values"][-1]
    assert (exception["type"], exception["stacktrace"]["frames"][-1]["function"]) == (error.__name__, function)
    assert (event["tags"]["workflow.type"], event["tags"]["workflow.id"]) == ("Job", "job")
    [record] = errors_in(caplog)
    assert record.exc_info
    assert record.exc_info[0] is error
    assert f"in {function}\n" in (await office.job.info()).traceback


async def test_step_is_reported_once_after_ten_minutes_of_failures(
    events: list[Any], office: Office, caplog: pytest.LogCaptureFixture
) -> None:
    await office.start(lambda job: job.ctx.gather(job.pay("a"), job.pay("b")), a=fail, b=fail)
    await office.node.advance(590)
    assert (events, errors_in(caplog)) == ([], [])
    await office.node.advance(3_000)
    [record] = errors_in(caplog)
    assert ("has been failing for" in record.getMessage(), bool(record.exc_info), len(events)) == (True, True, 1)


async def test_each_of_many_failed_jobs_has_an_event_with_its_own_scope(events: list[Any], office: Office) -> None:
    async def mark_and_fail(job: Job) -> None:
        sentry_sdk.set_tag(f"mark-{job.ctx.id}", "yes")
        sentry_sdk.add_breadcrumb(message=job.ctx.id)
        await anyio.sleep(1)
        raise ConnectionError

    office.plan.scripts["main"] = lambda job: job.risk("a")
    office.plan.actions["a"] = mark_and_fail
    for name in "abcdefgh":
        await office.node.workflow(Job, name).start("main")
    await anyio.sleep(20)
    assert sorted(each["tags"]["workflow.id"] for each in events) == list("abcdefgh")
    for each in events:
        name = each["tags"]["workflow.id"]
        assert (await office.node.workflow(Job, name).info()).status == "failed"
        assert [tag for tag in each["tags"] if tag.startswith("mark")] == [f"mark-{name}"]
        assert [crumb["message"] for crumb in each["breadcrumbs"]["values"]] == [name]
    sentry_sdk.capture_message("outside")
    assert not events[-1].get("tags")


async def test_traceback_of_a_step_survives_a_replay_before_the_end(office: Office) -> None:
    async def main(job: Job) -> None:
        try:
            await job.risk("a")
        except StepFailedError:
            await wait_for_approval(job)
            raise

    await office.start(main, a=fail)
    await anyio.sleep(10)
    await office.replay()
    info = await office.job.info()
    assert (info.status, info.attempts, "in fail\n" in info.traceback) == ("failed", 3, True)


async def test_huge_traceback_with_odd_characters_is_cut(office: Office) -> None:
    async def explode(_: Job) -> None:
        raise ExceptionGroup("all", [ValueError("\0\ud800é" * 5_000) for _ in range(9)])

    await office.start(lambda job: job.act("a"), a=explode)
    assert 1_000 < len((await office.job.info()).traceback.encode()) < 8_100


@dataclass
class Login:
    user: str
    code: SecretStr


class SignIn(Workflow[Login, None], queue=Queue(limit=2, name="logins")):
    @step(attempts=1, on_failure="raise")
    def check(self, login: Login) -> None:
        if login.user != "ann":
            raise PermissionError(login.code.get_secret_value() if login.user == "eve" else "unknown")

    async def run(self, login: Login) -> None:
        await self.check(login)


async def sign_in(node: TestSystem, user: str) -> None:
    await node.workflow(SignIn, user).start(Login(user, SecretStr(TOKEN)), key="acme")
    await node.workflow(SignIn, user).result()


async def test_info_describes_an_ended_workflow_without_its_secrets(node: TestSystem) -> None:
    node.serve(SignIn)
    with pytest.raises(ApplicationError):
        await sign_in(node, "eve")
    info = await node.workflow(SignIn, "eve").info()
    assert (info.type, info.id, info.queue, info.key) == ("SignIn", "eve", "logins", "acme")
    assert (info.argument, info.attempts, info.node) == ({"user": "eve", "code": "**********"}, 1, node.node_id)
    assert info.traceback.endswith("PermissionError: **********")
    assert TOKEN not in repr(info)


async def test_info_gives_only_the_size_of_a_large_argument(node: TestSystem) -> None:
    await node.workflow(Job, "large").start("x" * 20_000)
    assert (await node.workflow(Job, "large").info()).argument == "(20003 bytes)"


@pytest.mark.parametrize("user", ["bob", "eve"], ids=["encoded", "in the message"])
async def test_sentry_gets_no_secret(events: list[Any], node: TestSystem, user: str) -> None:
    node.serve(SignIn)
    with pytest.raises(ApplicationError):
        await sign_in(node, user)
    assert (len(events), TOKEN in repr(events)) == (1, False)


async def test_types_log_no_line_and_each_finished_job_logs_one(node: TestSystem, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    node.serve(SignIn)
    for number in range(10):
        node.serve(new_class(f"SignIn{number}", (SignIn,)))
    await sign_in(node, "ann")
    with pytest.raises(ApplicationError):
        await sign_in(node, "bob")
    lines = [line.partition(" after ")[0] for line in caplog.messages if "SignIn" in line]
    assert lines == ["/SignIn/ann: completed", "/SignIn/bob: failed"]
