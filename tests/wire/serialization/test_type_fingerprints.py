"""Fingerprints of enums, and of classes that hooks of the program encode."""

import enum
from dataclasses import InitVar, make_dataclass
from typing import Any

import cattrs

from casty_trio._wire.serialization.codec import Codec


def hooked_fingerprint(*fields: tuple[str, Any]) -> bytes:
    """The fingerprint of a dataclass that has these fields and a hook."""
    cls = make_dataclass("Hooked", fields)
    converter = cattrs.Converter()
    converter.register_unstructure_hook(cls, repr)
    return Codec(converter=converter).fingerprint([cls])


def test_fingerprint_of_an_enum_depends_on_the_names_of_its_members() -> None:
    define: Any = enum.Enum
    first, same, renamed = (Codec().fingerprint([define("Colour", names)]) for names in ("RED", "RED", "BLUE"))
    assert first == same != renamed


def test_fingerprint_of_a_class_with_a_hook_depends_on_its_fields() -> None:
    assert hooked_fingerprint(("part", int)) == hooked_fingerprint(("part", int)) != hooked_fingerprint(("part", str))


def test_fingerprint_has_the_name_but_not_the_type_of_a_field_that_only_a_hook_can_encode() -> None:
    assert hooked_fingerprint(("part", complex)) == hooked_fingerprint(("part", range))
    assert hooked_fingerprint(("part", complex)) != hooked_fingerprint(("other", complex))


def test_fingerprint_leaves_out_fields_that_cannot_be_listed() -> None:
    assert hooked_fingerprint(("seed", InitVar[int])) == hooked_fingerprint()
