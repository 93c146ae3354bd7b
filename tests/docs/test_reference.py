"""The API reference in docs/reference/api.md, which is built from the docstrings."""

import re
from pathlib import Path
from types import FunctionType

import pytest

import casty_trio
from casty_trio import errors, events, settings, statistics, stores

PACKAGE = Path(casty_trio.__file__).parent
PAGE = (Path(__file__).parents[2] / "docs" / "reference/api.md").read_text(encoding="utf-8")
MODULES = (errors, events, settings, statistics, stores, casty_trio)
PLACES = {name: module for module in MODULES for name in module.__all__}
"""The module under which the page lists a name. `casty_trio` takes precedence."""
PUBLIC = {name: getattr(module, name) for name, module in PLACES.items()}


def test_docstrings_call_the_section_examples() -> None:
    """In a section ``Example:``, the site shows ``>>>`` as a quotation and not as code."""
    wrong = re.compile(r"^ +Example::?$", re.MULTILINE)
    assert [path.name for path in PACKAGE.rglob("*.py") if wrong.search(path.read_text(encoding="utf-8"))] == []


def test_every_public_class_and_function_is_on_the_page_once() -> None:
    for name, value in PUBLIC.items():
        if isinstance(value, type | FunctionType):
            assert re.findall(rf"^::: ((?!casty_trio.testing)[\w.]+)\.{name}$", PAGE, re.MULTILINE) == [
                PLACES[name].__name__
            ], name


def documented_members(cls: type) -> set[str] | None:
    """The members of a class on the page, with those of its base classes. None if the page contains all members."""
    names = set[str]()
    for base in cls.__mro__:
        section = re.search(
            rf"^::: casty_trio\.(?:(?:errors|events|settings|statistics|stores)\.)?{base.__name__}\n((?:    .*\n)*)",
            PAGE,
            re.MULTILINE,
        )
        members = re.search(r"^      members: \[(.+)\]", section[1], re.MULTILINE) if section is not None else None
        if members is not None:
            names |= {name for name in members[1].split(", ") if not name.startswith("_")}
        elif base is cls:
            return None
    return names


CLASSES = {name: cls for name, cls in PUBLIC.items() if isinstance(cls, type) and documented_members(cls) is not None}


@pytest.mark.parametrize("name", sorted(CLASSES))
def test_public_classes_have_exactly_the_documented_members(name: str) -> None:
    cls = CLASSES[name]
    names = {name for name in documented_members(cls) or () if hasattr(cls, name)}  # instances have the others
    fields = {
        *getattr(cls, "__dataclass_fields__", ()),
        *getattr(cls, "__struct_fields__", ()),
    }  # documented in the docstring
    assert {name for name in dir(cls) if not name.startswith("_")} - fields == names
