"""A carried value is encoded, converted and checked as an argument of its type (L44)."""

import logging
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, seed, settings, strategies as st
from pydantic import BaseModel, Field

from casty_trio import Carried
from casty_trio._actors import carried
from casty_trio._base.carried_values import EXACT, TYPED_IN, carrying
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.stored.annotation_codec import AnnotationCodec
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio.errors import EncodeError
from tests.wire.serialization.generated_messages import (
    ATTRS,
    DATETIME,
    DECIMAL,
    FLOAT,
    INT,
    POINT,
    SIMPLE,
    TEXT,
    Attrs,
    Colour,
    Point,
    Simple,
    identical,
)


@pytest.fixture(autouse=True)
def own_declarations(monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes of later tests must not record the types of these tests."""
    monkeypatch.setattr(carried, "_declared", WeakKeyDictionary())


class Claims(BaseModel):
    user: str = Field(alias="sub")


class TenantId(str):
    __slots__ = ()


@dataclass(frozen=True)
class Admin(Simple):
    pass


LEAVES = [
    (int, INT),
    (str, TEXT | TEXT.map(TenantId)),
    (bool, st.booleans()),
    (float, FLOAT),
    (bytes, st.binary(max_size=3)),
    (UUID, st.uuids()),
    (datetime, DATETIME),
    (Decimal, DECIMAL),
    (Colour, st.sampled_from(Colour)),
    (Simple, SIMPLE | st.builds(Admin, TEXT, INT)),
    (Point, POINT),
    (Attrs, ATTRS),
    (Claims, st.builds(Claims, sub=TEXT)),
    (dict[str, int], st.dictionaries(TEXT, INT, max_size=2).map(Counter)),
    (Any, INT | TEXT | st.lists(INT, max_size=2) | SIMPLE),
]


def containers(parts: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    def around(pair: Any) -> st.SearchStrategy[Any]:
        (one, ones), (other, others) = pair
        return st.sampled_from(
            [
                (list[one], st.lists(ones, max_size=2)),
                (dict[int, one], st.dictionaries(INT, ones, max_size=2)),
                (tuple[one, other], st.tuples(ones, others)),
                (one | None, ones | st.none()),
                (one | Colour, ones | st.sampled_from(Colour)),
            ]
        )

    return st.tuples(parts, parts).flatmap(around)


TYPES = st.recursive(st.sampled_from(LEAVES), containers, max_leaves=3)
"""Annotations, each with a strategy for its values."""


def as_argument(annotation: Any, value: object) -> object:
    codec = AnnotationCodec(StateCodec(Codec(), lambda ref: None, lambda *_: None), __name__, "method", "value", annotation)
    return codec.decode(codec.encode(value, check=True))


def as_carried(annotation: Any, value: object) -> object:
    variable = Carried("value", annotation)
    with variable.set(value):
        return variable.get()


def outcome(send: Any, annotation: Any, value: object) -> object:
    try:
        return send(annotation, value)
    except EncodeError:
        return EncodeError


@seed(44)
@settings(max_examples=60)
@given(st.data())
def test_value_has_the_result_or_the_refusal_of_an_argument(data: st.DataObject) -> None:
    """L44. Some values belong to another type."""
    annotation, values = data.draw(TYPES)
    value = data.draw(values | TYPES.flatmap(lambda other: other[1]))
    argument, result = (outcome(send, annotation, value) for send in (as_argument, as_carried))
    assert identical(result, argument)
    assert repr(result) == repr(argument)  # equal times may have other zones


@pytest.mark.parametrize(
    "value",
    [Claims(sub="ann"), datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris")), 2**127 + 1],
    ids=["alias", "zone", "128 bits"],
)
def test_value_arrives_whole(value: object) -> None:
    assert repr(as_carried(type(value), value)) == repr(value)


def test_subclass_of_str_is_stored_as_a_plain_string() -> None:
    assert type(as_carried(str, TenantId("acme"))) is str


def test_threads_share_a_carried() -> None:
    variable = Carried("claims", Claims)

    def echo(user: str) -> str:
        with variable.set(Claims(sub=user)):
            return variable.get().user

    users = [str(number) for number in range(200)]
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(echo, users)) == users


def test_log_record_has_a_uuid_without_quotes() -> None:
    request = Carried("request", UUID)
    record = logging.makeLogRecord({})
    with request.set(UUID(int=1)):
        request.filter(record)
    assert vars(record)["request"] == str(UUID(int=1))


@pytest.mark.parametrize(
    ("annotation", "text", "value"),
    [(UUID, str(UUID(int=1)), UUID(int=1)), (int, "7", 7), (str | None, "7", "7"), (str | None, '"null"', "null")],
)
def test_string_on_the_command_line_needs_no_quotes(annotation: Any, text: str, value: object) -> None:
    with carrying({"value": text, "value" + EXACT: TYPED_IN}):
        assert Carried("value", annotation).get() == value
