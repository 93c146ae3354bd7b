"""The secrets of pydantic are masked for operators, also by readers that do not have the classes of the program."""

from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import anyio
import httpx
import msgspec
import pytest
from pydantic import BaseModel, Secret, SecretBytes, SecretStr

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, Workflow, step, web
from casty_trio._cli.commands import main
from casty_trio._durable.entities.messages import EntityCall, Returned
from casty_trio._monitoring.actor_activity import message_text
from casty_trio._monitoring.stored_values import plain_value
from casty_trio._stores.workflow_commands import RunCommand
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.error_replies import Raised
from casty_trio._wire.serialization.json_values import from_json, to_json
from casty_trio._wire.serialization.stored.state_codec import StateCodec, encode
from casty_trio._wire.serialization.types.type_names import message
from casty_trio.errors import ActorFailedError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.traces import Traces

pytestmark = pytest.mark.anyio

TEXT = "open-sesame-1234"
PASSWORD, MASK = SecretStr(TEXT), "**********"


class Login(BaseModel):
    user: str = "ann"
    password: SecretStr = SecretStr("")


@dataclass
class Keys:
    logins: list[Login] = field(default_factory=list)
    key: SecretBytes | None = None
    either: SecretStr | int = 0
    by_secret: dict[SecretStr, int] = field(default_factory=dict)
    whole: Secret[list[str]] | None = None
    anything: Any = None


KEYS = Keys([Login(password=PASSWORD)], SecretBytes(TEXT.encode()), PASSWORD, {PASSWORD: 1}, Secret([TEXT]), PASSWORD)


class LockedError(ApplicationError):
    password: SecretStr

    def __init__(self, password: SecretStr) -> None:
        super().__init__(password)
        self.password = password


class Vault(Entity[Keys]):
    async def put(self, keys: Keys) -> Keys:
        self.state = keys
        self.ctx.emit(keys)
        self.ctx.schedule("again", 3_600, self.put, keys)
        return keys

    async def crash(self, password: SecretStr) -> None:
        raise ValueError(password)

    async def crash_later(self, password: SecretStr) -> None:
        self.ctx.tell(self.crash, password)

    async def hang(self, password: SecretStr) -> None:
        await anyio.sleep(1)


class Signup(Workflow[Login, Login]):
    @step
    async def check(self, password: SecretStr) -> None:
        raise LockedError(password)

    @step
    async def create(self) -> Login:
        return Login(password=PASSWORD)

    async def run(self, login: Login) -> Login:
        with suppress(LockedError):
            await self.check(login.password)
        await self.ctx.entity(Vault, "v").put(KEYS)
        await self.create()
        return await self.ctx.receive(Login)


async def sign_up(system: ClusteredActorSystem) -> None:
    system.serve(Vault)
    system.serve(Signup)
    signup = system.workflow(Signup, "s")
    await signup.start(Login(password=PASSWORD))
    await signup.send(Login(password=PASSWORD))
    assert (await signup.result()).password == PASSWORD


def reveals(shown: object) -> bool:
    """Whether an output contains the secret, also in Base64 at any offset."""
    forms = [b64encode(TEXT.encode()[offset:][:12]).decode() for offset in range(3)]
    return any(form in str(shown) for form in (TEXT, *forms))


def new_codec(*types: type) -> StateCodec:
    no_refs: Any = None
    return StateCodec(Codec(types), no_refs, no_refs)


def test_secrets_are_masked_at_any_depth_and_nothing_else_is() -> None:
    """M4."""
    assert plain_value(new_codec(Keys).encode(KEYS))["value"] == {
        "logins": [{"user": "ann", "password": MASK, "$unset": ["user"]}],
        "key": MASK,
        "either": ["pydantic.types:SecretStr", MASK],
        "by_secret": [[MASK, 1]],
        "whole": MASK,
        "anything": ["pydantic.types:SecretStr", MASK],
    }


def test_stored_string_may_become_a_secret() -> None:
    stored = encode((f"{__name__}:Login", 1, {"password": TEXT}))
    assert new_codec(Login).decode(stored).password == PASSWORD


@message("tests.RenamedLogin", upcasters=[lambda fields: {"token": fields["password"]}])
@dataclass
class RenamedLogin:
    token: SecretStr


def test_upcaster_moves_a_secret_like_any_value() -> None:
    stored = encode(("tests.RenamedLogin", 1, {"password": {"$secret": TEXT}}))
    assert new_codec(RenamedLogin).decode(stored) == RenamedLogin(PASSWORD)


def test_json_of_the_command_line_needs_no_mark() -> None:
    assert from_json([TEXT], Secret[list[str]]).get_secret_value() == [TEXT]


def test_messages_with_encoded_values_do_not_print_their_secrets() -> None:
    value = new_codec(Keys).encode(KEYS)
    messages = [
        EntityCall("put", {"keys": value}),
        Returned(value),
        Raised((), "", value, {}),
        RunCommand("reply", "Signup", "s", value),
    ]
    assert not reveals(messages)
    assert not reveals([message_text(each) for each in (*messages, value, msgspec.defstruct("Any", ["value"])(value))])


@long_on_asyncio
@pytest.mark.usefixtures("autojump_clock")
async def test_dashboard_api_logs_and_traces_reveal_no_secret(caplog: pytest.LogCaptureFixture) -> None:
    """M4."""
    caplog.set_level("DEBUG", "casty_trio")
    traces = Traces()
    async with TestSystem(settings=traces.settings) as system, anyio.create_task_group() as calls:
        await sign_up(system)
        await system.workflow(Signup, "queued").start(Login(password=PASSWORD), delay=3_600)
        await system.workflow(Signup, "queued").send(Login(password=PASSWORD))
        with pytest.raises(ActorFailedError) as failure:
            await system.entity(Vault, "v").crash(PASSWORD)
        await system.entity(Vault, "w").crash_later(PASSWORD)
        for _ in range(2):  # one runs, and one waits in the mailbox
            calls.start_soon(system.entity(Vault, "v").hang, PASSWORD)
        await anyio.sleep(0.5)
        http = httpx.AsyncClient(transport=httpx.ASGITransport(web.admin_app(system, protected=True)), base_url="http://a")
        for entity in ("Vault&id=v", "Vault&id=w", "Signup&id=s", "Signup&id=queued"):
            for path in ("/entity", "/api/entity"):
                page = (await http.get(f"{path}?type={entity}")).raise_for_status().text
                assert (reveals(page), MASK in page) == (False, True), page
        for path in ("/", "/entities", "/messages", "/api/top", "/api/dead-letters", "/api/set-aside"):
            assert not reveals((await http.get(path)).raise_for_status().text), path
    assert not reveals([failure.value, caplog.text, *(span.to_json() for span in traces.spans)])


def test_commands_on_a_bare_store_reveal_no_secret(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    store = str(tmp_path / "shop.db")

    async def fill() -> None:
        async with ClusteredActorSystem("shop", store=store) as system:
            await sign_up(system)

    anyio.run(fill)
    for command in (
        "show Vault/v",
        "show Signup/s",
        "show Signup/s --json",
        "events",
        "events --json",
        "timers",
        "timers --json",
    ):
        name, *arguments = command.split()
        assert main(["state", name, store, *arguments]) == 0
        output = capsys.readouterr().out
        assert (reveals(output), MASK in output) == (False, True), output


def test_wrong_message_on_the_command_line_is_not_repeated(capsys: pytest.CaptureFixture[str]) -> None:
    fields = f'{{"key": "{TEXT}", "logins": 1}}'
    assert main(["ask", "--system=shop", "--contact=127.0.0.1:1", "a/b", f"{__name__}:Keys", fields]) == 1
    error = capsys.readouterr().err
    assert (reveals(error), "Keys cannot hold" in error) == (False, True)


class Birth(BaseModel):
    password: SecretStr
    registered: datetime
    born: Secret[datetime]


def test_secrets_and_times_with_zones_can_be_in_one_value() -> None:
    time, codec = datetime(2000, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")), new_codec(Birth)
    stored = codec.encode(Birth(password=PASSWORD, registered=time, born=Secret(time)))
    assert codec.decode(stored).born.get_secret_value().tzinfo == time.tzinfo
    assert [plain_value(stored)["value"][name] for name in ("password", "born")] == [MASK, MASK]


def test_reply_on_the_command_line_is_masked() -> None:
    assert not reveals(to_json(KEYS))
