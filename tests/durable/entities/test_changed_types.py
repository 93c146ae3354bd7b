"""After a change of an annotation, a release reads each stored value as it was, or ends at its start (W16)."""

import textwrap
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import Behaviors
from casty_trio.errors import UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.durable.entities.releases import deploy, load, running
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]

CLASSES = """
import datetime
from collections.abc import Mapping, Sequence
from typing import Any, Literal
from uuid import UUID

Color = enum.Enum("Color", {"RED": 11, "BLUE": 12}, module=__name__)
type Names = list[str]

@dataclass
class Card:
    number: int = 0

@dataclass
class Voucher:
    code: str = ""

@dataclass
class Slot[T]:
    held: T
    __pydantic_config__ = {"revalidate_instances": "always"}

class Headers(typing.TypedDict):
    accept: str | list[str]
"""

ORDER = """
class Order(Entity[{} | None]):
    async def put(self, source: str) -> None:
        self.state = eval(source)

    async def get(self) -> str:
        seen.append(self.state)
        return repr(self.state)

seen = []
"""


def whole(annotation: str, prelude: str = "") -> str:
    """A release whose whole state has an annotation."""
    return CLASSES + prelude + ORDER.format(annotation)


def in_field(annotation: str, decorator: str = "", prelude: str = "") -> str:
    return whole("State", f"{prelude}\n{decorator}\n@dataclass\nclass State:\n    value: {annotation}\n")


def upcaster(value: str) -> str:
    return f'@message("deployed:State", upcasters=[lambda fields: {{"value": {value}}}])'


async def store_with(source: str, *values: str) -> MemoryStore:
    cls = load(source).Order
    async with running(store := MemoryStore(), cls) as system:
        for number, value in enumerate(values):
            await system.entity(cls, str(number)).put(value)
    return store


async def read(store: MemoryStore, source: str, number: int = 0) -> str:
    cls = load(source).Order
    async with running(store, cls) as system:
        return str(await system.entity(cls, str(number)).get())


# --- Outside of classes -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "value", "new", "error", "cured"),
    [
        (
            "dict[int, int]",
            "{7: 40}",
            "dict[str, int]",
            "a key of the value was int, and is now str",
            "dict[int | str, int]",
        ),
        ("list[str]", "['eve']", "list[UUID]", "an item of the value was str, and is now UUID", "list[str | UUID]"),
        ("list[str]", "['http://a']", "list[pydantic.HttpUrl]", "was str, and is now HttpUrl", "list[Any]"),
        ("list[str]", "['a']", "set[str]", r"was list\[str\] \| None, and is now set\[str\]", "list[str] | set[str]"),
        ("int", "7", "Card", r"was int \| None, and is now Card \| None", "int | Card"),
        ("list[int | str]", "[1, 'a']", "list[str]", r"was int \| str, and is now str", "list[int | str]"),
        ("Slot[int]", "Slot(1)", "Slot[str]", "Slot.held was int, and is now str", "Slot[int | str]"),
        ("list[Card]", "[Card(1)]", "list[Voucher]", "was Card, and is now Voucher", "list[Card | Voucher]"),
    ],
)
async def test_lost_type_is_refused_until_both_are_allowed(old: str, value: str, new: str, error: str, cured: str) -> None:
    store = await store_with(whole(old), value)
    stored = await read(store, whole(old))
    with pytest.raises(UsageError, match=f"{error}.*Allow both types"):
        await read(store, whole(new))
    assert await read(store, whole(cured)) == stored


async def test_one_state_with_a_lost_type_among_others_is_enough() -> None:
    """W16."""
    store = await store_with(whole("list[Any]"), "[]", "[1]", "['eve']")
    with pytest.raises(UsageError, match="was Any, and is now int"):
        await read(store, whole("list[int]"))


@pytest.mark.parametrize(
    ("old", "value", "new"),
    [
        ("int", "7", "float"),
        ("int | Card", "Card(number=1)", "Card"),
        ("list[str]", "['a']", "Sequence[str]"),
        ("list[str]", "['a']", "list[Literal['a', 'b']]"),
        ("dict[str, Any]", "{'accept': 'json'}", "Headers"),
        ("list[datetime.date]", "[datetime.date(2000, 1, 1)]", "list[pydantic.PastDate]"),
        ("tuple[int, int]", "(1, 2)", "tuple[int, ...]"),
        ("Slot[list[str]]", "Slot(held=['a'])", "Slot[list[Any]]"),
    ],
)
async def test_type_that_allows_the_stored_states_is_accepted(old: str, value: str, new: str) -> None:
    assert await read(await store_with(whole(old), value), whole(new)) == value


# --- Inside a class ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "value", "new", "converted"),
    [
        ("list[str]", "['tea']", "Sequence[str]", "['list', fields['value']]"),
        ("list[Card]", "[Card(number=1)]", "list[Card | Voucher]", "[['deployed:Card', c] for c in fields['value']]"),
        ("dict[str, Any]", "{'a': 'b'}", "dict[str, str | list[str]]", "{k: v[1] for k, v in fields['value'].items()}"),
        ("dict[str, Any]", "{'accept': 'b'}", "Headers", "{k: v[1] for k, v in fields['value'].items()}"),
        ("Any", "['a']", "Sequence[str | list[str]]", "['list', [item[1] for item in fields['value'][1]]]"),
        ("Sequence[str] | None", "None", "Sequence[str] | int | None", "fields['value'] or ['None', None]"),
    ],
)
async def test_other_form_is_refused_until_it_has_an_upcaster(old: str, value: str, new: str, converted: str) -> None:
    """W16."""
    store = await store_with(in_field(old), f"State({value})")
    with pytest.raises(UsageError, match=r" was .+, and is now .+ the name of .*upcaster to the class deployed:State"):
        await read(store, in_field(new))
    assert await read(store, in_field(new, upcaster(converted))) == f"State(value={value})"


async def test_new_field_that_changes_the_form_of_a_union_is_refused() -> None:
    store = await store_with(source := in_field("Card | str"), "State(Card(1))")
    with pytest.raises(UsageError, match="without the name of their class"):
        await read(store, source.replace("number: int = 0", "number: int = 0\n    label: Any = None"))


async def test_replaced_type_is_refused_although_states_without_such_a_value_load() -> None:
    store = await store_with(in_field("list[int]"), "State([])", "State([7])")
    with pytest.raises(UsageError, match=r"an item of deployed:State.value was int, and is now str.*add an upcaster"):
        await read(store, in_field("list[str]"))
    assert await read(store, in_field("list[str]", upcaster("list(map(str, fields['value']))")), 1) == "State(value=['7'])"


async def test_replaced_type_is_accepted_if_one_such_value_loads() -> None:
    store = await store_with(in_field("str"), "State('fax')", "State('web')")
    assert await read(store, in_field("Literal['web']"), 1) == "State(value='web')"


async def test_replaced_type_is_accepted_while_no_state_has_such_a_value() -> None:
    store = await store_with(in_field("int | None"), "State(None)")
    assert await read(store, in_field("str | None")) == "State(value=None)"


async def test_dict_becomes_a_class_only_if_that_has_all_its_keys() -> None:
    store = await store_with(in_field("dict[str, int]"), "State({'number': 1})", "State({'pin': 2})")
    with pytest.raises(UsageError, match=r"was dict\[str, int\], and is now Card, which a stored value does not fit"):
        await read(store, source := in_field("Card"))
    assert "pin=2" in await read(store, source.replace("number: int = 0", "number: int = 0\n    pin: int = 0"), 1)


async def test_new_field_is_refused_until_it_has_a_default() -> None:
    store = await store_with(in_field("int"), "State(1)")
    with pytest.raises(UsageError, match=r"State\.note is new, and has no default.*Give it a default"):
        await read(store, in_field("int\n    note: str"))
    assert await read(store, in_field("int\n    note: str = ''")) == "State(value=1, note='')"


async def test_renamed_member_of_a_union_is_refused_until_it_has_its_old_name() -> None:
    store = await store_with(source := in_field("Card | Voucher"), "State(Card(1))")
    renamed = source.replace("Card", "Visa")
    with pytest.raises(UsageError, match=r'write @message\("deployed:Card"\)'):
        await read(store, renamed)
    assert "Visa" in await read(store, renamed.replace("@dataclass", '@message("deployed:Card")\n@dataclass', 1))


async def test_error_of_a_post_init_does_not_refuse_a_release() -> None:
    store = await store_with(in_field("list[int]"), "State([1])")
    module = load(in_field("tuple[int, ...]\n    def __post_init__(self): assert is_set_up", prelude="is_set_up = False"))
    async with running(store, module.Order) as system:
        await anyio.sleep(1)
        module.is_set_up = True
        assert await system.entity(module.Order, "0").get() == "State(value=(1,))"


async def test_unchanged_or_wider_release_reads_no_state(monkeypatch: pytest.MonkeyPatch) -> None:
    store = await store_with(whole("list[int]"), "[1]")
    monkeypatch.setattr(MemoryStore, "find", None)
    assert [await read(store, whole(each)) for each in ("list[int]", "list[int | str]", "list[Any]")] == ["[1]"] * 3


def moved_coupon(module: str, fields: str = "code: str", annotation: str = "Coupon | None") -> str:
    prelude = f"@dataclass\nclass Coupon:\n    __module__ = {module!r}\n    {fields} = ''\n"
    return in_field(annotation, prelude=prelude)


@pytest.mark.parametrize(
    ("old", "new"),
    [(moved_coupon("typing"), moved_coupon("enum")), (in_field("Literal['a'] | None"), in_field("str | None"))],
    ids=["moved class", "literal"],
)
async def test_change_that_no_value_can_show_reads_no_state(old: str, new: str, monkeypatch: pytest.MonkeyPatch) -> None:
    store = await store_with(old, "State(None)")
    monkeypatch.setattr(MemoryStore, "find", None)
    assert await read(store, new) == "State(value=None)"


async def test_moved_class_is_refused_if_an_any_has_stored_its_name() -> None:
    release = partial(moved_coupon, annotation="tuple[Coupon, Any]")
    store = await store_with(release("typing"), "State((Coupon('a'), Coupon('b')))")
    with pytest.raises(UsageError, match="typing:Coupon"):
        await read(store, release("enum"))


async def test_moved_class_with_a_renamed_field_is_refused() -> None:
    store = await store_with(moved_coupon("typing"), "State(Coupon('a'))")
    with pytest.raises(UsageError, match="code is gone"):
        await read(store, moved_coupon("enum", "text: str"))


# --- Events, kept values and behaviours -------------------------------------------------------------------------------

EMITTER = """
{}
@dataclass
class Paid:
    amount: {}

class Order(Entity[None]):
    async def use(self) -> None:
        self.ctx.emit(Paid({}))
"""


async def test_event_with_a_replaced_type_is_refused_until_it_has_an_upcaster() -> None:
    await deploy(store := MemoryStore(), EMITTER.format("", "int", "1"))
    with pytest.raises(UsageError, match=r"events deployed:Paid: deployed:Paid\.amount was int, and is now str"):
        await deploy(store, EMITTER.format("", "str", "'1'"))
    cure = '@message("deployed:Paid", upcasters=[lambda fields: {"amount": str(fields["amount"])}])'
    await deploy(store, EMITTER.format(cure, "str", "'1'"))


ACTORS = """
import datetime
from casty_trio import Actor, ActorContext, ActorRef, Behavior, Behaviors, Call, kept

@dataclass
class Counts:
    visits: int = 0

class Visited(Actor):
    async def visit(self) -> str: ...
"""
PAGE = """
class Page(Visited):
    total = kept({})

    async def visit(self) -> str:
        self.total = self.total or {}
        return repr(self.total)
"""
MEMBER = """
class Member(Visited):
    total = kept(list[str])

    async def visit(self) -> str:
        self.total = self.total or ["a"]
        return repr(self.total)

def choose(name: str) -> Behavior[Call[Visited]]:
    return Behaviors.of(Member if name == "ann" else Page)
"""


async def visit(store: MemoryStore, source: str, *names: str) -> list[str]:
    module = load(ACTORS + source)
    async with TestSystem(store=store) as system:
        system.spawn(Behaviors.sharded(getattr(module, "choose", module.Page)), "Page")
        return [await system.proxy(module.Visited, system.entity_ref("Page", name)).visit() for name in names]


@pytest.mark.parametrize("factory", ["", MEMBER], ids=["class", "factory"])
async def test_kept_value_with_a_replaced_type_is_refused_until_both_are_allowed(factory: str) -> None:
    await visit(store := MemoryStore(), PAGE.format("int", 7) + factory, "ann", "home")
    with pytest.raises(UsageError, match=r"was int, and is now Counts.*Allow both types.*needs None"):
        await visit(store, PAGE.format("Counts", None) + factory, "home")
    assert await visit(store, PAGE.format("int | Counts, default=None", None) + factory, "home") == ["7"]


async def test_kept_value_of_another_class_is_not_stored(caplog: pytest.LogCaptureFixture) -> None:
    await visit(store := MemoryStore(), PAGE.format("int", "'7'"), "home")
    assert "a method has assigned a builtins.str to self.total" in caplog.text
    assert await visit(store, PAGE.format("int", 0), "home") == ["0"]


async def test_kept_value_of_a_pydantic_type_without_instances_is_stored() -> None:
    annotation = "pydantic.PastDate | None, default=None"
    stored = await visit(store := MemoryStore(), PAGE.format(annotation, "datetime.date(2000, 1, 1)"), "home")
    assert await visit(store, PAGE.format(annotation, None), "home") == stored


async def test_class_that_a_factory_chooses_is_compared_only_with_itself() -> None:
    await visit(store := MemoryStore(), PAGE.format("int | str, default=None", 7) + MEMBER, "home", "ann")
    assert await visit(store, PAGE.format("int", 0) + MEMBER, "ann", "home") == ["['a']", "7"]


async def test_renamed_actor_class_is_refused_until_it_has_its_old_name() -> None:
    async def run(source: str) -> str:
        cls = load(ACTORS + source).Page
        async with TestSystem(store=store) as system:
            system.spawn(Behaviors.sharded(cls))
            return str(await system.proxy(cls, "home").visit())

    def release(name: str, value: int) -> str:
        return PAGE.format("int", value).replace("Page", name) + f"Page = {name}"

    store = MemoryStore()
    await run(release("OldPage", 7))
    with pytest.raises(UsageError, match=r'write @message\("deployed:OldPage"\) above it'):
        await run(release("NewPage", 8))
    assert await run('@message("deployed:OldPage")' + release("NewPage", 8)) == "7"


DURABLE = """
@dataclass
class Get:
    reply_to: ActorRef[str]

def handle(ctx: ActorContext[Get], state: {0}, message: Get) -> object:
    message.reply_to.tell(repr(state))
    return state or {1}

def behavior(**options: str) -> Behavior[Get]:
    return Behaviors.durable_state(initial_state=None, on_command=handle, **options)
"""
EVENT_SOURCED = """
@dataclass
class Get:
    reply_to: ActorRef[str]

def handle(ctx: ActorContext[Get], state: int, message: Get) -> Behavior[Get]:
    message.reply_to.tell(repr(state))
    return Behaviors.persisted([Counts(1)])

def apply(state: int, event: Counts) -> int:
    return state + event.visits

def behavior(**options: str) -> Behavior[Get]:
    return Behaviors.event_sourced(initial_state=0, on_command=handle, on_event=apply, **options)
"""
FACTORY = """
def for_id(name: str) -> Behavior[Get]:
    return behavior()
"""


async def ask(store: MemoryStore, source: str, *, is_sharded: bool) -> str:
    module = load(source + FACTORY)
    async with TestSystem(store=store) as system:
        if is_sharded:
            system.spawn(Behaviors.sharded(module.for_id), "pages")
        ref = system.entity_ref("pages", "home") if is_sharded else system.spawn(module.behavior(entity_id="home"))
        return str(await system.ask(ref, module.Get))


@pytest.mark.parametrize("is_sharded", [True, False])
async def test_state_of_a_behaviour_is_compared(is_sharded: bool) -> None:
    run = partial(ask, MemoryStore(), is_sharded=is_sharded)
    await run(ACTORS + DURABLE.format("list[int] | None", [7]))
    with pytest.raises(UsageError, match="states of deployed:handle: an item of the value was int, and is now str"):
        await run(ACTORS + DURABLE.format("list[str] | None", None))
    assert await run(ACTORS + DURABLE.format("list[int | str] | None", None)) == "[7]"


NAMESAKES = """
@dataclass
class Get:
    reply_to: ActorRef[str]

def create(cls, entity_id):
    {}
    return Behaviors.durable_state(initial_state=None, on_command=handle, entity_id=entity_id + cls.__name__)

def behavior(entity_id):
    return create({}, entity_id)
"""
HANDLER = "def handle(ctx, state: {} | None, message: Get): message.reply_to.tell(repr(state)); return cls(7)"


@pytest.mark.parametrize(
    "handlers",
    [
        HANDLER.format("cls"),
        HANDLER.format("int") + "\n    handle.__annotations__['state'] = cls | None",
        f"if cls is int:\n        {HANDLER.format('int')}\n    else:\n        {HANDLER.format('str')}",
    ],
    ids=["computed", "assigned", "defined twice"],
)
async def test_handlers_with_one_name_and_other_types_are_not_compared(handlers: str) -> None:
    run = partial(ask, MemoryStore(), is_sharded=False)
    assert [await run(ACTORS + NAMESAKES.format(handlers, cls)) for cls in ("int", "str", "int")] == ["None", "None", "7"]


async def ask_in_turn(store: MemoryStore, *modules: Any) -> list[str]:
    """Start the behaviour of each module after the previous one has been recorded."""
    replies = []
    for module in modules:
        async with TestSystem(store=store) as system:
            replies.append(await system.ask(system.spawn(module.behavior(entity_id=module.__name__)), module.Get))
    return replies


@pytest.mark.parametrize(("annotation", "value"), [("Counts", "Counts(7)"), ("list[Counts]", "[Counts(7)]")])
async def test_state_classes_of_two_modules_with_one_name_are_not_compared(annotation: str, value: str) -> None:
    source = ACTORS + DURABLE.format(f"{annotation} | None", value)
    pages, clicks = load(source, "deployed_pages"), load(source.replace("visits", "clicks"), "deployed_clicks")
    assert "clicks=7" in (await ask_in_turn(MemoryStore(), pages, clicks, clicks))[-1]


async def test_behaviour_without_stored_states_may_change_beside_another_one() -> None:
    unused = ACTORS + DURABLE.format("Counts | None", "Behaviors.same()")
    await ask_in_turn(store := MemoryStore(), load(ACTORS + DURABLE.format("int | None", 7), "deployed_other"), load(unused))
    assert await ask_in_turn(store, load(unused.replace("visits", "clicks"))) == ["None"]


async def test_states_of_a_handler_without_annotations_do_not_refuse_another_handler() -> None:
    async def run(source: str, name: str) -> None:
        module = load(ACTORS + source + FACTORY)
        async with TestSystem(store=store) as system:
            system.spawn(Behaviors.sharded(module.for_id), "pages")
            await system.ask(system.entity_ref("pages", name), module.Get)

    store = MemoryStore()
    await run(DURABLE.format("object", "'text'"), "other")
    await run(DURABLE.format("int | float | None", "Behaviors.same()"), "home")
    await run(DURABLE.format("int | None", "Behaviors.same()"), "home")


async def test_chosen_classes_of_two_modules_with_one_name_are_not_compared() -> None:
    source = ACTORS + PAGE.format("Counts | None, default=None", "Counts(7)")
    source += "def choose(name: str) -> Behavior[Call[Visited]]: return Behaviors.of(Page)"
    store = MemoryStore()
    for name in ("visits", "clicks"):
        module = load(source.replace("visits", name), f"deployed_{name}")
        async with TestSystem(store=store) as system:
            system.spawn(Behaviors.sharded(module.choose), "Page")
            assert await system.proxy(module.Visited, system.entity_ref("Page", name)).visit() == f"Counts({name}=7)"


async def test_handler_inside_its_factory_is_compared() -> None:
    def release(annotation: str) -> str:
        head, _, rest = DURABLE.format(annotation, 7).partition("def handle")
        inner = textwrap.indent(f"def handle{rest}", "    ")
        return f"{ACTORS}{head}def create():\n{inner}    return behavior\nbehavior = create()"

    await ask(store := MemoryStore(), release("int | None"), is_sharded=True)
    with pytest.raises(UsageError, match=r"was int \| None, and is now str \| None"):
        await ask(store, release("str | None"), is_sharded=True)


@pytest.mark.parametrize("is_sharded", [True, False])
async def test_events_of_a_behaviour_are_compared(is_sharded: bool) -> None:
    run = partial(ask, MemoryStore(), is_sharded=is_sharded)
    await run(ACTORS + EVENT_SOURCED)
    renamed = (ACTORS + EVENT_SOURCED).replace("visits", "views")
    with pytest.raises(UsageError, match=r"replayed events of deployed:apply: deployed:Counts\.visits is gone"):
        await run(renamed)
    cure = '@message("deployed:Counts", upcasters=[lambda fields: {"views": fields["visits"]}])\n@dataclass'
    assert await run(renamed.replace("@dataclass", cure, 1)) == "1"
