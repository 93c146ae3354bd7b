"""`web.install`: the response for each error of a call."""

import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from ipaddress import IPv4Address
from typing import Any

import anyio
import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route, WebSocketRoute
from starlette.testclient import TestClient, WebSocketDenialResponse
from starlette.websockets import WebSocket

from casty_trio import ApplicationError, ClusterClient, ClusteredActorSystem, Entity, errors, web
from casty_trio._base import errors as private_errors
from casty_trio.errors import AskError, SettingsError, UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from casty_trio.web._error_responses import status_of

pytestmark = pytest.mark.anyio

ERRORS: dict[str, Any] = {name: cls for name, cls in (vars(errors) | vars(private_errors)).items() if name.endswith("Error")}
ASK_ERRORS = {
    422: ["KeyReusedError"],
    500: ["ActorFailedError", "CircularAskError", "PoisonMessageError", "SelfAskError"],
    502: ["ReplyDecodeError", "ReplyNotSentError"],
    503: [
        *("AskError", "IndexNotReadyError", "MailboxFullError", "NotConnectedError", "NotJoinedError"),
        *("OverloadedError", "RequestRefusedError", "UnknownActorError"),
    ],
    504: [
        *("ActorStoppedError", "AskTimeoutError", "BroadcastAskError", "BroadcastAskTimeoutError"),
        *("OutcomeUnknownError", "StoreUnavailableError"),
    ],
}
OTHER_ERRORS = {
    404: ["UnknownWorkflowError"],
    409: ["AwaitedWorkflowCancelledError", "WorkflowEndedError", "WorkflowExistsError"],
    413: ["MessageTooLargeError"],
    422: ["EncodeError", "InvalidCallError"],
    500: ["DecodeError", "StateVersionError", "UnsupportedTypeError", "WorkflowPausedError"],
    503: ["SystemClosedError", "WorkflowInboxFullError"],
    504: ["NotEnoughNodesError"],
}


@dataclass
class Balance:
    amount: int = 0


@dataclass(slots=True)
class OverdrawnError(ApplicationError):
    missing: Decimal
    since: date


class ClosedError(ApplicationError):
    pass


class ClosedForeverError(ClosedError):
    pass


class Account(Entity[Balance]):
    async def deposit(self, amount: int) -> int:
        self.state.amount += amount
        return self.state.amount

    async def overdraw(self) -> None:
        raise OverdrawnError(missing=Decimal("1.50"), since=date(2026, 1, 2))

    async def reopen(self) -> None:
        raise ClosedForeverError("ann", 3)

    async def break_down(self) -> None:
        raise RuntimeError("the password is 1234")


async def response_to(call: Callable[[], Awaitable[object]], handlers: Any = None, **options: Any) -> httpx.Response:
    """Send a request to an app whose endpoint makes the call."""

    async def endpoint(request: Request) -> Response:
        return JSONResponse(await call())

    app = Starlette(routes=[Route("/", endpoint)], exception_handlers=handlers)
    web.install(app, **options)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://bank") as http:
        return await http.get("/")


def raising(error: Exception) -> Callable[[], Awaitable[object]]:
    async def call() -> None:
        raise error

    return call


@asynccontextmanager
async def bank() -> AsyncIterator[TestSystem]:
    async with TestSystem() as system:
        system.serve(Account)
        yield system


def test_table_of_this_module_has_every_error_of_an_ask() -> None:
    defined = {name for name, cls in ERRORS.items() if issubclass(cls, AskError)}
    assert {name for names in ASK_ERRORS.values() for name in names} == defined


async def test_status_tells_whether_a_call_has_taken_effect() -> None:
    for status, names in [*ASK_ERRORS.items(), *OTHER_ERRORS.items()]:
        for name in names:
            response = await response_to(raising(ERRORS[name]("on node 10.0.0.1")))
            assert response.status_code == status, name
            assert response.headers.get("Retry-After") == ("1" if status == 503 else None), name
            assert ("10.0.0.1" in response.text) == (status < 500), name


@pytest.mark.parametrize("kind", [errors.ReplyNotSentError, errors.SystemClosedError, errors.AskTimeoutError])
async def test_response_speaks_only_of_the_failed_call(kind: type[Exception]) -> None:
    response = await response_to(raising(kind("after the route has started a job")))
    assert response.json()["detail"].startswith("A call of this request")


async def test_failed_step_has_status_500_without_details() -> None:
    response = await response_to(raising(errors.StepFailedError("Checkout.charge", 5, "the password is 1234")))
    assert (response.status_code, response.json()) == (500, {"error": "InternalError", "detail": "The request has failed."})


async def test_cause_of_a_server_error_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    await response_to(raising(errors.MailboxFullError("100 messages wait")))
    assert "status 503 for /: casty_trio.errors.MailboxFullError: 100 messages wait" in caplog.text


@pytest.mark.usefixtures("autojump_clock")
async def test_one_refusal_a_minute_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """L42."""

    async def refuse(request: Request) -> Response:
        raise errors.MailboxFullError("16 messages wait")

    app = Starlette(routes=[Route("/", refuse)])
    web.install(app)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        for _ in range(5):
            assert (await http.get("http://test/")).status_code == 503
            await anyio.sleep(25)
    assert caplog.text.count("status 503") == 2


async def test_application_error_has_status_409_with_its_name_and_fields() -> None:
    async with bank() as system:
        response = await response_to(system.entity(Account, "ann").overdraw)
    assert response.status_code == 409
    assert response.json()["error"] == "OverdrawnError"
    assert response.json()["fields"] == {"missing": "1.50", "since": "2026-01-02"}


async def test_chosen_status_applies_to_subclasses() -> None:
    async with bank() as system:
        response = await response_to(system.entity(Account, "ann").reopen, statuses={ClosedError: 410})
    assert response.status_code == 410
    assert response.json() == {"error": "ClosedForeverError", "detail": "('ann', 3)", "args": ["ann", 3], "fields": {}}


async def test_value_without_a_form_in_json_becomes_its_text() -> None:
    assert (await response_to(raising(ClosedError(IPv4Address("10.0.0.1"))))).json()["args"] == ["10.0.0.1"]


async def test_bug_of_a_method_has_status_500_without_details() -> None:
    async with bank() as system:
        response = await response_to(system.entity(Account, "ann").break_down)
    assert (response.status_code, response.json()) == (500, {"error": "InternalError", "detail": "The request has failed."})


async def test_id_key_or_argument_that_cannot_be_stored_has_status_422() -> None:
    async with bank() as system:
        calls: list[Callable[[], Awaitable[object]]] = [
            lambda: system.entity(Account, "").deposit(1),
            lambda: system.entity(Account, "a\0b").deposit(1),
            lambda: system.entity(Account, "a" * 1001).deposit(1),
            lambda: system.entity(Account, "ann", idempotency_key="").deposit(1),
            lambda: system.entity(Account, "ann", idempotency_key="k" * 5000).deposit(1),
            lambda: system.entity(Account, "ann").deposit(10**30),
            lambda: anext(system.find(Account, prefix="\0")),
        ]
        assert [(await response_to(call)).status_code for call in calls] == [422] * len(calls)


async def test_key_that_is_reused_with_other_arguments_has_status_422() -> None:
    async with bank() as system:
        ann = system.entity(Account, "ann", idempotency_key="1")
        await ann.deposit(1)
        response = await response_to(lambda: ann.deposit(2))
    assert (response.status_code, response.json()["error"]) == (422, "KeyReusedError")


async def test_own_handler_of_the_app_takes_precedence() -> None:
    async def own(request: Request, error: Exception) -> Response:
        return Response(status_code=418)

    assert (await response_to(raising(ClosedError()), {ApplicationError: own})).status_code == 418


@pytest.mark.parametrize("statuses", [{ClosedError: 200}, {ClosedError: "404"}, {ValueError: 400}], ids=str)
def test_wrong_statuses_are_refused(statuses: Any) -> None:
    with pytest.raises(SettingsError):
        web.install(Starlette(), statuses=statuses)


async def test_install_after_the_start_is_refused() -> None:
    app = Starlette()
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://bank") as http:
        await http.get("/")
    with pytest.raises(UsageError, match="where you create the app"):
        web.install(app)


def test_import_without_starlette_names_the_extra() -> None:
    program = "import sys; sys.modules['starlette'] = None; import casty_trio; print('core'); import casty_trio.web"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.stdout == "core\n"
    assert 'pip install "casty-trio[web]"' in result.stderr.splitlines()[-1]


async def test_call_that_is_under_way_when_its_client_ends_has_an_unknown_outcome() -> None:
    has_started, may_end = anyio.Event(), anyio.Event()
    statuses: list[int] = []

    class Slow(Entity[None]):
        async def work(self) -> None:
            has_started.set()
            await may_end.wait()

    async def call(client: ClusterClient) -> None:
        with pytest.raises(errors.SystemClosedError) as caught:
            await client.entity(Slow, "one").work()
        statuses.append(status_of(caught.value))

    async with (
        ClusteredActorSystem("shop", "127.0.0.1", 0, store=MemoryStore(), insecure=True) as system,
        anyio.create_task_group() as tasks,
    ):
        system.serve(Slow)
        assert system.address.port is not None
        with anyio.CancelScope() as scope:
            async with ClusterClient([("127.0.0.1", system.address.port)], "shop") as client:
                tasks.start_soon(call, client)
                await has_started.wait()
                scope.cancel()
        may_end.set()
    assert statuses == [504]


def refusing_socket(*, accepts: bool) -> TestClient:
    async def enter(socket: WebSocket) -> None:
        if accepts:
            await socket.accept()
        raise ApplicationError("forbidden")

    app = Starlette(routes=[WebSocketRoute("/", enter)])
    web.install(app, statuses={ApplicationError: 403})
    return TestClient(app)


def test_websocket_that_is_not_accepted_gets_the_status() -> None:
    with pytest.raises(WebSocketDenialResponse) as denial, refusing_socket(accepts=False).websocket_connect("/"):
        pass
    assert denial.value.status_code == 403


def test_error_in_an_accepted_websocket_reaches_the_server() -> None:
    with pytest.raises(ApplicationError), refusing_socket(accepts=True).websocket_connect("/") as socket:
        socket.receive_text()
