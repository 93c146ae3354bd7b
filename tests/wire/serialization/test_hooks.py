"""Hooks of the program that are nested, or cannot be created."""

from dataclasses import dataclass
from typing import Any

import cattrs
import pytest

from casty_trio._wire.serialization.codec import Codec
from casty_trio.errors import UnsupportedTypeError
from tests.wire.serialization.converter import Wrapped, delegating_converter
from tests.wire.serialization.generated_messages import round_trip


class Label:
    def __init__(self, text: str) -> None:
        self.text = text


@dataclass
class Tree:
    children: list[Tree]
    label: Label


def test_hook_may_pass_on_a_value_with_parts_that_have_hooks() -> None:
    converter = delegating_converter(Tree)
    converter.register_unstructure_hook(Label, lambda label: label.text)
    converter.register_structure_hook(Label, lambda text, _: Label(text))
    copy = round_trip(Codec([Wrapped], converter=converter), Wrapped(Tree([], Label("root"))))
    assert copy.parts.label.text == "root"


def test_type_can_be_registered_after_its_hook_factory_has_failed() -> None:
    def make_hook(cls: Any) -> Any:
        if not is_ready:
            raise ValueError("not ready")
        return lambda text, _: Label(text)

    is_ready = False
    converter = cattrs.Converter()
    converter.register_unstructure_hook(Label, lambda label: label.text)
    converter.register_structure_hook_factory(lambda cls: cls is Label, make_hook)
    codec = Codec(converter=converter)
    with pytest.raises(UnsupportedTypeError, match="not ready"):
        codec.register(Tree)
    is_ready = True
    codec.register(Tree)
    assert round_trip(codec, Tree([Tree([], Label("leaf"))], Label("root"))).children[0].label.text == "leaf"
