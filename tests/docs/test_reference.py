"""The API reference in docs/reference/api/, which is built from the docstrings."""

import pkgutil
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

import casty_trio
from casty_trio import cluster, errors, events, settings, stores, workflows

PACKAGE = Path(casty_trio.__file__).parent
ROOT = Path(__file__).parents[2]
PAGES = "\n".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/reference/api/*.md"))
MODULES = (cluster, errors, events, settings, stores, workflows, casty_trio)
PUBLIC = {name: getattr(module, name) for module in MODULES for name in module.__all__}


def test_docstrings_call_the_section_examples() -> None:
    """In a section ``Example:``, the site shows ``>>>`` as a quotation and not as code."""
    wrong = re.compile(r"^ +Example::?$", re.MULTILINE)
    assert [path.name for path in PACKAGE.rglob("*.py") if wrong.search(path.read_text(encoding="utf-8"))] == []


def public_modules(module: ModuleType = casty_trio) -> Iterator[ModuleType]:
    yield module
    for child in pkgutil.iter_modules(getattr(module, "__path__", [])):
        if not child.name.startswith("_"):
            yield from public_modules(import_module(f"{module.__name__}.{child.name}"))


def test_pages_list_exactly_the_names_that_public_modules_export() -> None:
    """A name that `casty_trio` exports, too, is listed only there."""
    exported = {
        f"{'casty_trio' if name in casty_trio.__all__ else module.__name__}.{name}"
        for module in public_modules()
        for name in module.__all__
    }
    assert sorted(re.findall(r"^::: (.+)$", PAGES, re.MULTILINE)) == sorted(exported)


def test_examples_and_pages_for_users_import_nothing_private() -> None:
    modules = {module.__name__: module for module in public_modules()}
    public = {*modules, *(f"{path}.{name}" for path, module in modules.items() for name in module.__all__)}
    pages = [page for page in ROOT.glob("docs/**/*.md") if not page.is_relative_to(ROOT / "docs/develop")]
    for path in (ROOT / "README.md", *pages, *ROOT.glob("examples/**/*.py")):
        text = path.read_text(encoding="utf-8")
        assert re.findall(r"casty_trio(?:\.\w+)*\._[a-z]\w*", text) == [], path
        for module, names in re.findall(r"from (casty_trio[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
            assert {f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names)} <= public, path


def documented_members(cls: type) -> set[str] | None:
    """The members of a class on the page, with those of its base classes. None if the page contains all members."""
    names = set[str]()
    for base in cls.__mro__:
        section = re.search(
            rf"^::: casty_trio\.(?:(?:cluster|errors|events|settings|stores|workflows)\.)?{base.__name__}\n((?:    .*\n)*)",
            PAGES,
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
