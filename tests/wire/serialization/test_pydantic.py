"""pydantic models as messages, replies, states and events, without any set-up (W10)."""

import datetime as dt
import enum
import hashlib
import subprocess
import sys
import traceback
from collections.abc import Sequence
from dataclasses import InitVar, dataclass
from decimal import Decimal
from functools import cached_property, partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, Self, TypeVar

import msgspec
import pydantic
import pytest
from hypothesis import given, strategies as st
from pydantic import BaseModel, Field, PrivateAttr, RootModel, Secret, SecretBytes, SecretStr
from pydantic.alias_generators import to_camel

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, message
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.types.type_names import wire_name
from casty_trio.errors import DecodeError, EncodeError, UnsupportedTypeError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import make_client, make_node
from tests.wire.serialization.generated_messages import FakeRef, read_ref, round_trip, write_ref
from tests.wire.serialization.stored import reloaded, state_codec

T = TypeVar("T")
PASSWORD = "correct horse"


class Colour(enum.Enum):
    RED = "red"


class Pin(Secret[int]):
    pass


class Login(BaseModel, frozen=True):
    user_name: str = Field("", validation_alias="in", serialization_alias="out")
    password: SecretStr = Field(SecretStr(""), min_length=8)
    key: SecretBytes | None = None
    pin: Pin | None = None
    born: Secret[dt.date] | None = None
    note: str = Field("", exclude=True)

    @pydantic.field_serializer("user_name")
    def hide(self, name: str) -> str:
        return name[:1]

    @pydantic.computed_field  # type: ignore[prop-decorator]  # as pydantic documents it
    @cached_property
    def size(self) -> int:
        return len(self.user_name)


class Line(BaseModel):
    count: int = Field(gt=0)


class Parsed(BaseModel):
    """Each validator changes its value again, or refuses the value that it has produced."""

    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]
    tags: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]
    word: Annotated[str, pydantic.WrapValidator(lambda data, handler: handler(data.decode()))]
    size: Annotated[int, pydantic.PlainValidator(len)]
    numbers: pydantic.Json[list[int]]
    blob: pydantic.Base64Bytes
    lines: list[Line]

    @pydantic.model_validator(mode="before")
    @classmethod
    def unpack(cls, data: dict[str, Any]) -> Any:
        return data["body"]

    @pydantic.model_validator(mode="after")
    def add_gift(self) -> Self:
        self.lines[0].count += 1
        return self


class Special(BaseModel, alias_generator=to_camel, use_enum_values=True, strict=True, extra="forbid"):
    home_page: pydantic.HttpUrl
    database: pydantic.PostgresDsn
    folder: Path | int
    address: pydantic.IPvAnyAddress
    gateway: IPv4Address
    at: pydantic.AwareDatetime | int
    size: pydantic.ByteSize
    data: pydantic.JsonValue
    colours: list[Colour]
    sizes: Sequence[pydantic.PositiveInt]
    price: Decimal
    content: list[str] | list[Line]
    colour: Colour = Colour.RED
    sloppy: str = None  # type: ignore[assignment]  # pydantic allows it


class Roomy(BaseModel, extra="allow"):
    name: str = ""
    _visits: list[int] = PrivateAttr(default_factory=list)
    _line: Line | None = None

    def model_post_init(self, context: Any) -> None:
        self._visits.append(0)


class TypedExtras(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Line]


class Page(BaseModel, Generic[T]):
    items: list[T]


class Lines(RootModel[list[Line]]):
    root: list[Line] = Field(max_length=2)


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal[Colour.RED] = Colour.RED


class Owner(BaseModel):
    pet: Annotated[Cat | Dog, Field(discriminator="kind")]
    friend: Owner | Later | None = None


class Later(BaseModel):
    pass


@pydantic.dataclasses.dataclass(frozen=True)
class Price:
    cents: Annotated[int, Field(ge=0), pydantic.AfterValidator(lambda euros: euros * 100)]
    token: SecretStr = Field(default=SecretStr(""), alias="apiToken")


@dataclass(frozen=True)
class Plain:
    page: Page[Line]
    token: SecretStr
    either: Page[int] | str = ""


class Outer(BaseModel):
    plain: Plain
    reply_to: ActorRef[Login]
    others: dict[str, ActorRef[int] | None] = {}


def roomy() -> Roomy:
    model = Roomy.model_validate({"more": (1, b"2")})
    model._visits.append(7)
    model._line = Line(count=1)
    return model


LOGIN = Login.model_validate(
    {"in": "ann", "password": PASSWORD, "key": b"\xff", "pin": 1234, "born": "2000-01-02", "note": "kept"}
)
PARSED = {"cents": 2, "tags": "a,b", "word": b"w", "size": "abc", "numbers": "[1]", "blob": "/w==", "lines": [{"count": 1}]}
SPECIAL = {
    "homePage": "https://example.org/ä?b=1",
    "database": "postgres://ann:pw@one:1,two:2/db",
    "folder": "/a/b",
    "address": "::1",
    "gateway": "10.0.0.1",
    "at": "2030-01-01T00:00:00+02:00",
    "size": "1KiB",
    "data": {"a": [1, None, 2.5]},
    "colours": ["red"],
    "sizes": (1, 2),
    "price": "1.10",
    "content": [{"count": 1}],
}
VALUES: list[Any] = [
    LOGIN,
    Login.model_validate({}),
    Parsed.model_validate({"body": PARSED}),
    Special.model_validate(SPECIAL, strict=False),
    roomy(),
    TypedExtras.model_validate({"first": {"count": 1}}),
    Page[Line](items=[Line(count=1)]),
    Lines([Line(count=2)]),
    RootModel[dict[int, bytes]]({1: b"\xff"}),
    Owner(pet=Dog(), friend=Owner(pet=Cat(), friend=Later())),
    Price(3, apiToken=SecretStr(PASSWORD)),
    Outer(plain=Plain(Page(items=[Line(count=1)]), SecretStr(PASSWORD), Page(items=[1])), reply_to=FakeRef("/a")),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_model_is_the_same_as_a_message_and_as_a_state(value: Any) -> None:
    """W10."""
    for copy in (round_trip(Codec(), value), reloaded(value), reloaded(reloaded(value))):
        assert type(copy) is type(value)
        assert copy == value
        assert getattr(copy, "model_fields_set", None) == getattr(value, "model_fields_set", None)


@given(st.text(), st.text(min_size=8), st.binary())
def test_every_secret_comes_back(name: str, password: str, key: bytes) -> None:
    copy = reloaded(Login.model_validate({"in": name, "password": password, "key": key}))
    assert (copy.user_name, copy.password.get_secret_value(), copy.key.get_secret_value()) == (name, password, key)


def test_cached_property_is_computed_again() -> None:
    login = LOGIN.model_copy()
    assert login.size == reloaded(login).size == 3


def test_generic_model_without_arguments_is_known_with_them() -> None:
    assert reloaded(Page(items=[1]), Page[int]) == Page(items=[1])


class Range(BaseModel):
    low: int
    high: int
    token: Annotated[SecretStr, Field(max_length=3)] = SecretStr("")

    @pydantic.field_validator("low")
    @classmethod
    def check_even(cls, low: int) -> int:
        if low % 2:
            raise ValueError("odd")
        return low

    @pydantic.model_validator(mode="after")
    def check_order(self) -> Self:
        if self.low > self.high:
            raise ValueError("reversed")
        return self


@pytest.mark.parametrize(
    ("cls", "body", "reason"),
    [
        (Line, {"count": -1}, r"Line\.count is not valid: .*greater than 0"),
        (Line, {"count": "1"}, "Expected `int`"),
        (Line, {}, "missing required field `count`"),
        (Page[Line], {"items": [{"count": 0}]}, r"Line\.count is not valid"),
        (Lines, {"root": [{"count": 1}] * 3}, "at most 2"),
        (Price, {"cents": -1}, r"Price\.cents is not valid"),
        (Range, {"low": 1, "high": 2, "token": "abc"}, r"Range\.low is not valid: .*odd"),
        (Range, {"low": 4, "high": 2}, "Range is not valid: .*reversed"),
        (Range, {"low": 0, "high": 2, "token": PASSWORD}, r"Range\.token is not valid"),
        (Roomy, {"name": "a", "$extra": {"name": ["int", 1]}}, "hides the field name"),
        (pydantic.HttpUrl, f"ftp://ann:{PASSWORD}@host", "not a valid .*HttpUrl"),
    ],
)
def test_invalid_model_from_a_peer_is_refused_without_its_values(cls: type, body: Any, reason: str) -> None:
    with pytest.raises(DecodeError, match=reason) as caught:
        Codec([cls]).decode(wire_name(cls), msgspec.msgpack.encode(body), read_ref)
    assert PASSWORD not in "".join(traceback.format_exception(caught.value))


def sign(token: SecretStr) -> SecretStr:
    return SecretStr(f"{token.get_secret_value()}.signed")


class Signup(BaseModel):
    """The constraints are for the input. The results of two validators do not meet them."""

    password: str = Field(max_length=20)
    token: Annotated[SecretStr, Field(max_length=4), pydantic.AfterValidator(sign)] | None = None
    name: Annotated[str, Field(max_length=3), pydantic.AfterValidator(lambda name: name.lower())] = ""
    code: Annotated[int, pydantic.AfterValidator(lambda code: code + 1)] | str = 0

    @pydantic.field_validator("password")
    @classmethod
    def hash_password(cls, password: str, info: pydantic.ValidationInfo) -> str:
        return hashlib.sha256(f"{info.field_name}:{password}".encode()).hexdigest()


def test_result_of_a_converting_validator_need_not_meet_the_constraints_of_its_input() -> None:
    signup = Signup(password=PASSWORD, token=SecretStr("abcd"), name="Ann", code="x")
    assert round_trip(Codec(), signup) == signup


@pytest.mark.parametrize("name", ["anna", "ANNA"])
def test_constraints_apply_to_a_field_whose_validator_only_normalizes(name: str) -> None:
    with pytest.raises(DecodeError, match=r"Signup\.name is not valid"):
        round_trip(Codec(), Signup.model_construct(password="", name=name))


def add_tag(tags: list[list[str]]) -> list[list[str]]:
    tags[0].append("added")
    return tags


class Tags(BaseModel):
    tags: list[list[str]]


class TagsOfModelValidator(Tags):
    @pydantic.model_validator(mode="after")
    def add(self) -> Self:
        add_tag(self.tags)
        return self


class TagsOfFieldValidator(BaseModel):
    inner: Annotated[Tags, pydantic.AfterValidator(lambda inner: add_tag(inner.tags))]


class TagsOfFactory(BaseModel):
    inner: Tags
    more: list[list[str]] = Field(default_factory=lambda data: add_tag(data["inner"].tags), init=False)


@pytest.mark.parametrize(
    "model",
    [
        TagsOfModelValidator.model_construct(tags=[["a"]]),
        TagsOfFieldValidator.model_construct(inner=Tags(tags=[["a"]])),
        TagsOfFactory.model_construct(inner=Tags(tags=[["a"]]), more=[]),
        Page[TagsOfModelValidator].model_construct(items=[TagsOfModelValidator.model_construct(tags=[["a"]])]),
    ],
    ids=["model validator", "field validator", "factory", "nested"],
)
def test_check_does_not_change_the_received_model(model: BaseModel) -> None:
    assert round_trip(Codec(), model) == model


def test_model_that_only_has_constraints_is_decoded_once() -> None:
    created = []

    @dataclass
    class Part:
        def __post_init__(self) -> None:
            created.append(self)

    class Whole(BaseModel):
        part: Part
        tags: list[str] = Field(default_factory=list, max_length=2)

    whole = Whole(part=Part())
    created.clear()
    copy = round_trip(Codec(), whole)
    assert created == [copy.part]


@pydantic.dataclasses.dataclass
class LineWithNote:
    line: Line
    note: str

    def __getattr__(self, name: str) -> Any:
        return getattr(self.line, name)


def test_dataclass_that_forwards_attributes_to_a_model_is_not_taken_for_one() -> None:
    value = LineWithNote(Line(count=1), "gift")
    assert round_trip(Codec(), value) == reloaded(value) == value


def test_stored_model_is_read_although_it_is_no_longer_valid() -> None:
    class Offer(BaseModel):
        until: pydantic.FutureDate

    assert reloaded(Offer.model_construct(until=dt.date(2000, 1, 1))).until == dt.date(2000, 1, 1)


class LongLine(Line):
    more: int = 0


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (Page[Line](items=[LongLine(count=1)]), r"items cannot be encoded: expected .*Line, not .*LongLine"),
        (Line.model_construct(), r"Line\.count is required"),
        (Login.model_construct(password=PASSWORD), r"password cannot be encoded: expected .*SecretStr"),
    ],
)
def test_model_that_does_not_match_its_annotations_is_refused_at_the_sender(value: Any, reason: str) -> None:
    with pytest.raises(EncodeError, match=reason) as caught:
        Codec().encode(value, write_ref)
    assert PASSWORD not in "".join(traceback.format_exception(caught.value))


def test_peer_cannot_import_a_module_through_a_field() -> None:
    """W1."""
    with pytest.raises(UnsupportedTypeError, match=r"Plugin\.module"):
        Codec([pydantic.create_model("Plugin", module=(pydantic.ImportString, ...))])


def test_incomplete_model_and_init_var_are_refused_at_registration() -> None:
    @pydantic.dataclasses.dataclass
    class Seeded:
        seed: InitVar[int]

    class Broken(BaseModel):
        part: Missing  # type: ignore[name-defined]  # noqa: F821

    with pytest.raises(UnsupportedTypeError, match=r"Broken cannot be resolved \(Missing\)"):
        Codec([Broken])
    with pytest.raises(UnsupportedTypeError, match="InitVar"):
        Codec([Seeded])


def test_field_of_any_model_accepts_only_registered_models() -> None:
    """W1: the other models of the process do not become message types."""
    codec = Codec([Page[BaseModel], Line])
    assert wire_name(Cat) not in codec.registry.by_name
    assert round_trip(codec, Page[BaseModel](items=[Line(count=1)])).items == [Line(count=1)]


def test_fields_may_be_added_removed_and_renamed() -> None:
    def rename(fields: dict[str, Any]) -> dict[str, Any]:
        return {**fields, "title": fields["name"]}

    @message("test.pydantic.Book", upcasters=[rename])
    class Book(BaseModel, Generic[T], extra="forbid"):
        title: T
        tags: list[str] = Field(default_factory=lambda: ["new"])
        _length: int

        def model_post_init(self, context: Any) -> None:
            self._length = len(str(self.title))

    stored = msgspec.msgpack.encode(("test.pydantic.Book[str]", 1, {"name": "Emma", "removed": 1}))
    book = state_codec(Book[str]).decode(stored)
    assert (book.title, book.tags, book._length, book.model_fields_set) == ("Emma", ["new"], 4, {"title"})


class SignIn(BaseModel):
    login: Login | None
    reply_to: ActorRef[Page[Login]]


def sign_in(login: Login | None, reply_to: ActorRef[Page[Login]]) -> SignIn:
    return SignIn(login=login, reply_to=reply_to)


def logins(entity_id: str) -> Behavior[SignIn]:
    def on_command(ctx: ActorContext[SignIn], state: Page[Login], command: SignIn) -> Behavior[SignIn]:
        return Behaviors.persisted([command.login] if command.login else [], reply=lambda: command.reply_to.tell(state))

    def on_event(state: Page[Login], event: Login) -> Page[Login]:
        return Page(items=[*state.items, event])

    return Behaviors.event_sourced(initial_state=Page[Login](items=[]), on_command=on_command, on_event=on_event)


def test_models_of_a_client_survive_a_restart_of_the_cluster() -> None:
    async def scenario(sim: Simulation) -> Any:
        store, replies = MemoryStore(), list[Any]()
        for login in (LOGIN, None):
            async with make_node(sim, 1, store=store) as node:
                node.spawn(Behaviors.sharded(logins), "logins")
                async with make_client(sim) as client:
                    ref = client.entity_ref("logins", "a")
                    replies.append(await client.ask(ref, partial(sign_in, login)))
        assert [reply.items for reply in replies] == [[], [LOGIN]]

    simulate(scenario, 1)


def test_package_does_not_import_pydantic() -> None:
    program = (
        "import sys, casty_trio._cli.commands; casty_trio.ClusterClient([('a', 1)], 'b'); "
        "assert 'pydantic' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_post_init_of_a_pydantic_dataclass_restores_attributes_but_does_not_change_fields_again() -> None:
    @pydantic.dataclasses.dataclass
    class Doubling:
        amount: int

        def __post_init__(self) -> None:
            self.amount *= 2
            self.is_ready = True

    copy = reloaded(Doubling(1))
    assert (copy.amount, copy.is_ready) == (2, True)
