"""Unusual defaults, malformed values and full caches."""

import msgspec
import pydantic
import pytest

from casty_trio._wire.serialization import size_estimate
from casty_trio._wire.serialization.stored.plain_values import encode_plain
from casty_trio._wire.serialization.types import type_inspection
from casty_trio._wire.serialization.types.field_defaults import NO_DEFAULT, defaults_of
from casty_trio._wire.serialization.types.secret_values import MarkedSecret
from casty_trio._wire.serialization.zoned_times import unpack_time
from casty_trio.errors import DecodeError
from tests.wire.serialization.stored import reloaded


class Account(pydantic.BaseModel):
    name: str = "ann"
    title: str = pydantic.Field(default_factory=lambda fields: fields["name"].title())
    _visits: list[str] = pydantic.PrivateAttr(default_factory=list[str])


def test_default_that_depends_on_other_fields_counts_as_none() -> None:
    assert defaults_of(Account)["title"].make() is NO_DEFAULT


def test_state_may_have_a_private_attribute_that_starts_empty() -> None:
    assert reloaded(Account()) == Account()


def test_object_is_no_plain_value() -> None:
    with pytest.raises(TypeError, match="is not a plain value"):
        encode_plain([object()])


def test_marked_secret_does_not_show_its_value() -> None:
    assert "xyzzy" not in repr(MarkedSecret("xyzzy"))


def test_malformed_time_with_a_zone_is_refused() -> None:
    with pytest.raises(DecodeError, match="malformed"):
        unpack_time(memoryview(msgspec.msgpack.encode(["noon", "Europe/Berlin", False])))


def test_full_cache_of_annotations_changes_no_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type_inspection, "MAX_CACHED", 1)
    assert reloaded(Account(name="bob")) == Account(name="bob")


def test_full_cache_of_classes_changes_no_estimate(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = ([type("Item", (), {"__slots__": ()})(), "name"] for _ in range(2))
    expected = size_estimate.estimate_size(first)
    monkeypatch.setattr(size_estimate, "MAX_CACHED_CLASSES", 1)
    assert size_estimate.estimate_size(second) == expected
