"""Carried values that another release has sent or stored are converted, or their work waits (L44, W16)."""

from contextlib import nullcontext
from datetime import UTC, datetime
from typing import Any
from weakref import WeakKeyDictionary

import anyio
import pytest

from casty_trio import Carried
from casty_trio._actors import carried
from casty_trio._base.carried_values import carrying, current_values, texts_of
from casty_trio.errors import MissingValueError, UsageError, WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.workflows import add_middleware
from tests.durable.entities.releases import load, running
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]


@pytest.fixture(autouse=True)
def own_declarations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each release of a test declares its own `Carried`, and other tests must not see them."""
    monkeypatch.setattr(carried, "_declared", WeakKeyDictionary())


PROGRAM = """
import anyio
from casty_trio import Carried

CALLER = Carried("caller", Caller)
seen = []
is_stuck = False

@job
async def pay() -> str:
    return repr(CALLER.get())

@job
async def mail() -> str:
    return "sent"

class Audit(Entity[int]):
    async def note(self) -> None:
        if is_stuck:
            await anyio.sleep_forever()
        seen.append(repr(CALLER.get()))

    async def forward(self) -> None:
        self.ctx.tell(self.note)
"""

FIRST = "@dataclass\nclass Caller:\n    user: str\n    guest: bool = False"
RENAMED = FIRST.replace("guest", "read_only")
CONVERTED = (
    '@message("deployed:Caller", upcasters=[lambda old: {"user": old["user"], "read_only": old["guest"]}])\n' + RENAMED
)
WIDER = FIRST.replace("user: str", "user: str\n    language: str")
MODEL = """
import functools

class Caller(pydantic.BaseModel):
    user: str

    @functools.cached_property
    def is_admin(self) -> bool:
        return False

    @pydantic.model_validator(mode="after")
    def _check_expiry(self):
        assert not has_expired
        return self

has_expired = False
"""
ROLES = 'Caller = enum.Enum("Caller", "GUEST ADMIN")'
MORE_ROLES = ROLES.replace("GUEST", "OWNER GUEST")


def release(caller: str) -> Any:
    carried._declared.clear()
    return load(caller + PROGRAM)


def values_of(caller: str, *fields: object) -> dict[str, str]:
    """Return the values that a call of a release carries."""
    program = release(caller)
    with program.CALLER.set(program.Caller(*fields)):
        return current_values.get()


def read(caller: str, values: dict[str, str]) -> str:
    with carrying(values):
        return repr(release(caller).CALLER.get())


async def leave_work(store: MemoryStore, caller: str, values: dict[str, str]) -> None:
    """Let a release record its types. Then store a job and a tell that do not end."""
    program = release(caller)
    async with running(store, program.pay) as system:
        await system.settle()

    program.is_stuck = True
    async with running(store, program.Audit) as system:
        with carrying(values):
            await system.job(program.pay, id="1").start()
            await system.entity(program.Audit, "1").forward()


async def run_job(store: MemoryStore, caller: str) -> str:
    program = release(caller)
    async with running(store, program.pay) as system:
        await anyio.sleep(2)
        return await system.workflow(program.pay, "1").result()


async def run_tell(store: MemoryStore, caller: str) -> str:
    program = release(caller)
    async with running(store, program.Audit):
        await anyio.sleep(10)
    return "".join(program.seen)


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


async def test_upcaster_converts_the_value_of_a_call() -> None:
    """L44."""
    assert read(CONVERTED, values_of(FIRST, "ann", True)) == "Caller(user='ann', read_only=True)"


async def test_newer_version_is_refused() -> None:
    with pytest.raises(MissingValueError, match="was sent in version 2"):
        read(FIRST, values_of(CONVERTED, "ann", True))


@pytest.mark.parametrize("run", [run_job, run_tell])
async def test_upcaster_converts_the_value_of_waiting_work(store: MemoryStore, run: Any) -> None:
    await leave_work(store, FIRST, values_of(FIRST, "ann", True))
    assert await run(store, CONVERTED) == "Caller(user='ann', read_only=True)"


@pytest.mark.parametrize(("caller", "field"), [(RENAMED, "guest"), (WIDER, "language")], ids=["renamed", "required"])
async def test_job_with_an_unreadable_value_waits_for_the_rollback(store: MemoryStore, caller: str, field: str) -> None:
    """L44."""
    await leave_work(store, FIRST, values_of(FIRST, "ann", True))
    with pytest.raises(WorkflowPausedError, match=f"the carried value 'caller'.*{field}"):
        await run_job(store, caller)
    assert await run_job(store, FIRST) == "Caller(user='ann', guest=True)"


@pytest.mark.parametrize("caller", [RENAMED, WIDER], ids=["renamed", "required"])
async def test_tell_with_an_unreadable_value_waits_for_the_rollback(store: MemoryStore, caller: str) -> None:
    """L44."""
    await leave_work(store, FIRST, values_of(FIRST, "ann", True))
    assert await run_tell(store, caller) == ""
    assert [message.failures for message in await store.list_messages(None, 0, 10)] == [0]  # so it is never set aside
    assert await run_tell(store, FIRST) == "Caller(user='ann', guest=True)"


@pytest.mark.parametrize("is_old", [False, True], ids=["0.4.0", "0.3.0"])
async def test_job_that_never_reads_an_expired_value_runs(store: MemoryStore, is_old: bool) -> None:
    program = release(MODEL)
    async with running(store) as system:
        with program.CALLER.set(program.Caller(user="ann")):
            values = current_values.get()
        with carrying(texts_of(values) if is_old else values):
            await system.job(program.mail, id="1").start()

        program.has_expired = True
        system.serve(program.mail)
        assert await system.workflow(program.mail, "1").result() == "sent"


@pytest.mark.parametrize("run", [run_job, run_tell])
async def test_release_that_would_misread_the_value_of_waiting_work_is_refused(store: MemoryStore, run: Any) -> None:
    """L44, W16."""
    await leave_work(store, ROLES, values_of(ROLES, 1))
    with pytest.raises(UsageError, match=r"carried values 'caller'.*has meant GUEST, and would now mean OWNER"):
        await run(store, MORE_ROLES)
    assert await run(store, ROLES) == "<Caller.GUEST: 1>"


async def test_release_is_not_refused_if_no_waiting_work_carries_the_value(store: MemoryStore) -> None:
    await leave_work(store, ROLES, {})
    program = release(MORE_ROLES)
    async with running(store, program.pay, program.Audit) as system:
        await system.settle()


async def test_middleware_of_a_job_sees_only_the_json(store: MemoryStore, request: pytest.FixtureRequest) -> None:
    seen = []
    request.addfinalizer(add_middleware(lambda attempt: nullcontext(seen.append(attempt.carried))))
    await leave_work(store, FIRST, values_of(FIRST, "ann", True))
    await run_job(store, FIRST)
    assert seen == [{"caller": '{"user":"ann","guest":true}'}]


@pytest.mark.parametrize(
    ("user", "text", "exact", "expected"),
    [
        ("str", "ann", "f0786157 de840e903e124394 k4DED5PHABGSgJHEBhGn2uFaIMQA", "'ann'"),
        ("bytes", "YW5u", "2c46f6774efbf5e5 - k4DED5PHABGSgJHEBhGn2uFaIMQPa1oCkjvCnJiXtxQsfhgA", "b'ann'"),
    ],
    ids=["without a body", "with a body"],
)
async def test_recorded_value_of_version_0_4_0_is_converted(user: str, text: str, exact: str, expected: str) -> None:
    values = {"caller": f'{{"user":"{text}","guest":true}}', "caller\0": exact}
    assert read(CONVERTED.replace("user: str", f"user: {user}"), values) == f"Caller(user={expected}, read_only=True)"


# --- Version 0.3.0 --------------------------------------------------------------------------------------------------------

OLD_VALUES = {"caller": '{"user":"ann","guest":true}'}
"""The values that version 0.3.0 sends and stores for ``Caller("ann", True)``."""


async def test_json_is_that_of_version_0_3_0() -> None:
    assert values_of(FIRST, "ann", True).items() >= OLD_VALUES.items()


@pytest.mark.parametrize("run", [run_job, run_tell])
async def test_stored_value_of_version_0_3_0_is_read(store: MemoryStore, run: Any) -> None:
    await leave_work(store, FIRST, OLD_VALUES)
    assert await run(store, FIRST) == "Caller(user='ann', guest=True)"


@pytest.mark.parametrize("caller", [RENAMED, CONVERTED], ids=["renamed", "converted"])
async def test_stored_value_of_version_0_3_0_loses_no_field(store: MemoryStore, caller: str) -> None:
    await leave_work(store, FIRST, OLD_VALUES)
    with pytest.raises(WorkflowPausedError, match="has no field 'guest'"):
        await run_job(store, caller)


async def test_stored_value_of_version_0_3_0_may_have_a_removed_field(store: MemoryStore) -> None:
    await leave_work(store, FIRST, OLD_VALUES)
    caller = '@message("deployed:Caller", removed_fields=["guest"])\n' + RENAMED
    assert await run_job(store, caller) == "Caller(user='ann', read_only=False)"


async def test_stored_model_of_version_0_3_0_may_have_a_cached_property(store: MemoryStore) -> None:
    await leave_work(store, MODEL, {"caller": '{"user":"ann","is_admin":false}'})
    assert await run_job(store, MODEL) == "Caller(user='ann')"


async def test_stored_model_of_version_0_3_0_loses_no_field(store: MemoryStore) -> None:
    await leave_work(store, MODEL, OLD_VALUES)
    with pytest.raises(WorkflowPausedError, match="has no field 'guest'"):
        await run_job(store, MODEL)


async def test_value_that_a_node_of_version_0_3_0_has_set_replaces_the_exact_one() -> None:
    since = Carried("since", datetime)
    with since.set(datetime(2030, 1, 1, tzinfo=UTC)), carrying(current_values.get() | {"since": '"2031-01-01T00:00:00Z"'}):
        assert since.get().year == 2031
