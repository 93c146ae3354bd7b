"""Values from JSON."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from typing import Any, NamedTuple, TypedDict

import msgspec
import pytest
from pydantic import AliasChoices, BaseModel, Field, RootModel, model_validator

from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.json_values import from_json, model_input_from_json, to_json


def test_ref_cannot_be_made_from_json() -> None:
    with pytest.raises(ValueError, match="Expected `ActorRef`, got `str`"):
        from_json("/user/a", ActorRef[int])


@pytest.mark.parametrize("wrong", ["31.1.2030", ["soon"]])
@pytest.mark.parametrize("annotation", [date, datetime, time, timedelta, date | None, RootModel[date]])
def test_error_about_a_time_ends_with_an_example_that_is_accepted(annotation: Any, wrong: object) -> None:
    with pytest.raises(ValueError, match="; write it like ") as caught:
        from_json(wrong, annotation)
    _, example = str(caught.value).split("; write it like ")
    assert from_json(msgspec.Raw(example), annotation)


@dataclass(frozen=True)
class Money:
    unit: str = "EUR"


class Line(NamedTuple):
    size: int
    price: Money


class Keys(TypedDict, total=False):
    unit: str


class Card(msgspec.Struct, tag=True, rename={"currency": "unit"}):
    currency: str = "EUR"


class Cash(msgspec.Struct, tag=True):
    coins: int = 0


class Price(BaseModel):
    currency: str = Field("EUR", validation_alias=AliasChoices("unit", "code"))


class Order(BaseModel):
    price: Price | int = 0


class Open(BaseModel, extra="allow"):
    price: Money = Money()


class Legacy(BaseModel):
    currency: str

    @model_validator(mode="before")
    @classmethod
    def rename(cls, given: Any) -> Any:
        return {"currency": given["old"]}


@pytest.mark.parametrize(
    ("annotation", "json"),
    [
        (Money | None, '{"unit": "JPY"}'),
        (dict[int, Sequence[Money]], '{"1": [{}, {"unit": "JPY"}]}'),
        (frozenset[Money] | str, '[{"unit": "JPY"}]'),
        (tuple[int, Line], '[1, [2, {"unit": "JPY"}]]'),
        (Keys, '{"unit": "JPY"}'),
        (Cash | Card, '{"type": "Card", "unit": "JPY"}'),
        (list[Order], '[{"price": {"unit": "JPY"}}]'),
        (RootModel[list[Price]], '[{"unit": "JPY"}]'),
        (Open, '{"other": 1, "price": {"unit": "JPY"}}'),
    ],
)
def test_unknown_key_is_refused_at_any_depth(annotation: Any, json: str) -> None:
    assert "JPY" in repr(from_json(msgspec.Raw(json), annotation))
    with pytest.raises(ValueError, match="has no field 'unti'"):
        from_json(msgspec.Raw(json.replace("unit", "unti")), annotation)


def test_name_of_a_field_is_refused_if_its_model_reads_only_an_alias() -> None:
    with pytest.raises(ValueError, match="Price has no field 'currency'"):
        model_input_from_json('{"currency": "JPY"}', Price)


@pytest.mark.parametrize("annotation", [Any, dict[str, Any], Open, Legacy])
def test_type_that_may_use_any_key_gets_it(annotation: Any) -> None:
    assert "JPY" in repr(from_json(msgspec.Raw('{"old": "JPY"}'), annotation))


class Ring(BaseModel, extra="allow"):
    keys: list[str]


class Basket(BaseModel):
    items: list[str]

    def __iter__(self):
        return iter(self.items)


@pytest.mark.parametrize(
    ("model", "json"), [(Ring(keys=["a"], more=1), '{"keys":["a"],"more":1}'), (Basket(items=["ab"]), '{"items":["ab"]}')]
)
def test_model_that_resembles_a_container_is_written_with_its_fields(model: BaseModel, json: str) -> None:
    assert to_json(model) == json
