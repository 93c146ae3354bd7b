"""Each mistake gets an error that says what to do, at ``serve`` or at the call."""

import gc
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

import anyio
import pydantic
import pytest

from casty_trio import Behaviors, ClusteredActorSystem, Entity, Terminated
from casty_trio.errors import (
    ActorFailedError,
    RequestRefusedError,
    SettingsError,
    UnknownActorError,
    UsageError,
)
from casty_trio.testing import TestSystem
from tests.durable.engine.accounts import account_entity
from tests.durable.entities.notebooks import Notebook, Page, Written, open_desk
from tests.helpers.event_loops import only_on_trio

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class NotAsync(Entity[Page]):
    def size(self) -> int:
        return 0


class Generator(Entity[Page]):
    async def lines(self) -> AsyncIterator[str]:
        yield ""


class NoParameterType(Entity[Page]):
    async def write(self, line) -> None: ...  # type: ignore[no-untyped-def] # the mistake


class NoResultType(Entity[Page]):
    async def write(self, line: str): ...  # type: ignore[no-untyped-def] # the mistake


class NotImported(Entity[Page]):
    async def pay(self, amount: Decimal) -> None: ...


class Unsendable(Entity[Page]):
    async def visit(self, visitor: Callable[[str], None]) -> None: ...


class Variadic(Entity[Page]):
    async def write(self, *lines: str) -> None: ...


class SendsEntity(Entity[Page]):
    async def copy(self, other: Notebook) -> None: ...


class NoState(Entity):  # type: ignore[type-arg] # the mistake
    pass


@dataclass
class Owned:
    owner: str


class OwnedModel(pydantic.BaseModel):
    owner: str


class NoDefaults(Entity[Owned]):
    pass


class NoModelDefaults(Entity[OwnedModel]):
    pass


class TwoStates(Entity[Page | int]):
    pass


class Unstorable(Entity[anyio.Lock]):
    pass


class Hiding(Entity[Page]):
    async def state(self) -> None: ...  # type: ignore[override] # the mistake


class Starting(Entity[Page]):
    async def on_start(self) -> None: ...


class Watching(Entity[Page]):
    async def on_terminated(self, signal: Terminated) -> None: ...


WRONG_CLASSES: dict[Any, str] = {
    Starting: r"Starting\.on_start would never run.*@resource",
    Watching: r"Watching\.on_terminated would never run",
    NotAsync: r"NotAsync\.size is public.*add 'async', or start its name with an underscore",
    Generator: r"Generator\.lines .* returns its result",
    NoParameterType: r"NoParameterType\.write needs an annotation for the parameter 'line'",
    NoResultType: r"NoResultType\.write needs an annotation for the result \(write '-> None'",
    NotImported: r"NotImported\.pay .*'amount'.*not only under TYPE_CHECKING",
    Unsendable: r"Unsendable\.visit.*visitor",
    Variadic: r"Variadic\.write: arguments travel by name",
    SendsEntity: r"SendsEntity\.copy: .*send its id",
    NoState: r"write 'class NoState\(Entity\[State\]\)'",
    NoDefaults: r"give each field a default.*owner",
    NoModelDefaults: r"(?s)give each field a default.*owner",
    TwoStates: r"add '\| None'",
    Hiding: "hides self.state",
    Unstorable: "Lock",
    Page: "a subclass of Entity",
    Notebook: r"serve\(Notebook, \.\.\.\) passes its further arguments to the constructor.*'scripts'",
}


@only_on_trio
@pytest.mark.parametrize("cls", WRONG_CLASSES, ids=lambda cls: cls.__name__)
async def test_serve_refuses_a_wrong_class(cls: Any) -> None:
    async with TestSystem() as node:
        with pytest.raises(UsageError, match=WRONG_CLASSES[cls]):
            node.serve(cls)


async def test_serve_needs_a_store() -> None:
    async with ClusteredActorSystem("desk", "127.0.0.1", 0) as node:
        with pytest.raises(UsageError, match="store="):
            node.serve(Notebook, [])


async def test_name_of_a_type_is_served_once() -> None:
    class Other(Entity[None], name="Notebook"):
        pass

    async with open_desk() as desk:
        with pytest.raises(UsageError, match="Notebook"):
            desk.node.serve(Other)


@pytest.mark.parametrize(
    ("options", "text"), [({"timeuot": 1}, "unknown option timeuot="), ({"timeout": 0}, "timeout"), ({"name": "a/b"}, "a/b")]
)
def test_class_refuses_a_wrong_option(options: dict[str, Any], text: str) -> None:
    with pytest.raises(SettingsError, match=text):
        type("Wrong", (Entity,), {}, **options)


WRONG_CALLS: dict[str, tuple[Callable[[Any], Any], str]] = {
    "type": (lambda ann: ann.write(5), r"Notebook\.write\(line\) has got a wrong argument.*`str`.*`int`"),
    "function": (lambda ann: ann.write(print), r"Notebook\.write\(line\) has got a wrong argument"),
    "missing": (lambda ann: ann.write(), "needs the argument 'line'"),
    "too many": (lambda ann: ann.write("a", "b"), "too many arguments"),
    "twice": (lambda ann: ann.write("a", line="b"), "one of them twice"),
    "name": (lambda ann: ann.write(text="a"), r"Notebook\.write\(line\) has no parameter 'text'"),
    "method": (lambda ann: ann.erase(), "can only call the methods read, run, write, and has no 'erase'"),
    "state": (lambda ann: ann.state, "give Notebook a method for it"),
    "assignment": (lambda ann: setattr(ann, "state", Page()), "give Notebook a method for it"),
}


@only_on_trio
@pytest.mark.parametrize("mistake", WRONG_CALLS)
async def test_wrong_call_is_refused_and_not_logged(mistake: str, caplog: pytest.LogCaptureFixture) -> None:
    call, text = WRONG_CALLS[mistake]
    async with open_desk() as desk:
        with pytest.raises(UsageError, match=text):
            await call(desk.ann)
        assert await desk.ann.read() == []
    assert caplog.text == ""


async def test_call_of_a_type_that_nobody_serves_names_serve() -> None:
    async with TestSystem() as node:
        with pytest.raises(UnknownActorError, match=r"call system\.serve\(Notebook\)"):
            await node.entity(Notebook, "ann").read()


async def test_call_of_a_sharded_behaviour_with_the_same_name_fails_immediately() -> None:
    async with TestSystem() as node:
        node.spawn(Behaviors.sharded(account_entity, num_shards=2), "Notebook")
        with pytest.raises(ActorFailedError):
            await node.entity(Notebook, "ann").read()


@only_on_trio
@pytest.mark.parametrize("entity_id", ["", 17, None, "a\0b", "a" * 1001], ids=lambda each: repr(each)[:10])
async def test_wrong_id_is_refused(entity_id: Any) -> None:
    async with open_desk() as desk:
        with pytest.raises(UsageError, match="id"):
            desk.node.entity(Notebook, entity_id)


async def test_python_warns_about_a_call_that_is_never_awaited() -> None:
    async with open_desk() as desk:
        with pytest.warns(RuntimeWarning, match=r"Notebook\.write' was never awaited"):  # noqa: PT031 - it comes at the end
            desk.ann.write("lost")  # type: ignore[unused-coroutine] # the mistake
            gc.collect(0)


WRONG_STEPS: dict[str, tuple[Callable[[Any], object], str]] = {
    "not awaited": (lambda self: self._other("bob").write("a"), r"Notebook\.write\(\.\.\.\) was never awaited: await"),
    "call in a tell": (lambda self: self.ctx.tell(self._other("bob").write("a")), "takes the method and its arguments"),
    "own call in a tell": (lambda self: self.ctx.tell(self.write("a")), "takes the method and its arguments"),
    "function in a tell": (lambda self: self.ctx.tell(print), "a method of self"),
    "private method": (lambda self: self.ctx.tell(self._other, "bob"), "needs a public method"),
    "argument of a tell": (lambda self: self.ctx.tell(self.write, 5), "has got a wrong argument"),
    "type of a tell": (lambda self: self.ctx.tell(self.ctx.entity(NotServed, "a").ping), r"system\.serve\(NotServed\)"),
    "argument of a timer": (lambda self: self.ctx.schedule("a", 1, self.write), "needs the argument 'line'"),
    "timer of another": (lambda self: self.ctx.schedule("a", 1, self._other("bob").read), "its own entity"),
    "no zone": (lambda self: self.ctx.schedule("a", datetime.fromisoformat("2040-01-01"), self.read), "time zone"),
    "negative": (lambda self: self.ctx.schedule("a", -1, self.read), "when"),
    "no name": (lambda self: self.ctx.schedule("", 1, self.read), "name"),
    "event": (lambda self: self.ctx.emit(print), "cannot be"),
    "class of the state": (
        lambda self: setattr(self, "state", Written("a")),
        r"Page, and .* a .*Written",
    ),
    "builtin as the state": (lambda self: setattr(self, "state", None), "Page"),
}


class NotServed(Entity[None]):
    async def ping(self) -> None: ...


@only_on_trio
@pytest.mark.parametrize("mistake", WRONG_STEPS)
async def test_mistake_in_a_method_fails_the_call(mistake: str) -> None:
    step, text = WRONG_STEPS[mistake]

    async def script(self: Notebook) -> None:
        self.state.lines.append("wrong")
        step(self)

    async with open_desk() as desk:
        with pytest.raises(ActorFailedError, match=text):
            await desk.run(script)
        assert await desk.ann.read() == await desk.bob.read() == []


async def test_result_that_does_not_fit_its_annotation_fails_the_call() -> None:
    class Liar(Entity[None], num_shards=1):
        async def count(self) -> int:
            return "many"  # type: ignore[return-value] # the mistake

    async with TestSystem() as node:
        node.serve(Liar)
        with pytest.raises(ActorFailedError, match=r"the result of Liar\.count does not fit its annotation"):
            await node.entity(Liar, "one").count()


@pytest.mark.parametrize("use", [lambda self: self.state, lambda self: self.ctx.emit(Written("a"))], ids=["state", "ctx"])
async def test_task_cannot_use_the_entity_after_its_method(use: Callable[[Notebook], object]) -> None:
    """E1: also not while a later method runs."""

    async def outlive(self: Notebook) -> None:
        await anyio.sleep(1)
        with pytest.raises(UsageError, match=r"after its method has ended.*await the task in the method"):
            use(self)

    async def script(self: Notebook) -> None:
        tasks.start_soon(outlive, self)

    async with open_desk() as desk, anyio.create_task_group() as tasks:
        await desk.run(script)
        await desk.run(lambda self: anyio.sleep(2))


async def test_object_that_the_program_creates_itself_has_no_state() -> None:
    with pytest.raises(UsageError, match=r"system\.entity\(Notebook, id\)"):
        await Notebook([]).write("a")
    with pytest.raises(UsageError, match=r"system\.entity\(Notebook, id\)"):
        Notebook([]).ctx.delete()


async def test_message_that_is_no_call_is_refused() -> None:
    async with open_desk() as desk:
        with pytest.raises(ActorFailedError, match=r"call them through system\.entity"):
            await desk.node.ask(desk.node.entity_ref("Notebook", "ann"), lambda reply_to: reply_to)


async def test_call_of_a_method_that_the_node_does_not_have_names_its_methods() -> None:
    class Newer(Entity[Page], name="Notebook"):
        async def erase(self) -> None: ...

    async with open_desk() as desk:
        with pytest.raises(RequestRefusedError, match="no public method 'erase': its methods are read, run, write"):
            await desk.node.entity(Newer, "ann").erase()
