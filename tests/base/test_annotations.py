"""Annotations are deferred, as in programs for Python 3.14, and tools can read those of the public API."""

import ast
import importlib
import inspect
import pydoc
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path

import pytest

from tests.base.test_public_modules import PUBLIC_MODULES

ROOT = Path(__file__).parents[2]
FUTURE_IMPORT = "from __future__ import annotations"
TESTS_OF_STRING_ANNOTATIONS = {
    "tests/compatibility/test_generic_types.py",
    "tests/node/test_string_annotations.py",
    "tests/wire/serialization/test_message_types.py",
    "tests/wire/serialization/test_type_parameters.py",
}


def files_where(test: Callable[[str], bool], *patterns: str) -> set[str]:
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    return {path.relative_to(ROOT).as_posix() for path in paths if test(path.read_text(encoding="utf-8"))}


def has_future_import(text: str) -> bool:
    return FUTURE_IMPORT in text.splitlines()


def imports_for_checkers(text: str) -> bool:
    if "if TYPE_CHECKING:" not in text:
        return False
    blocks = [
        each for each in ast.parse(text).body if isinstance(each, ast.If) and ast.unparse(each.test) == "TYPE_CHECKING"
    ]
    return any(isinstance(each, ast.Import | ast.ImportFrom) for block in blocks for each in block.body)


def test_package_has_string_annotations_only_beside_imports_for_type_checkers() -> None:
    """There, `inspect.signature` would raise `NameError` for deferred annotations."""
    package = ("casty_trio/**/*.py", "_casty_trio_pytest.py")
    assert files_where(has_future_import, *package) == files_where(imports_for_checkers, *package)


def test_tests_examples_and_pages_have_string_annotations_only_as_their_subject() -> None:
    found = files_where(has_future_import, "tests/**/*.py", "examples/**/*.py", "docs/**/*.py", "docs/**/*.md", "README.md")
    assert found == TESTS_OF_STRING_ANNOTATIONS


def is_ours(value: object) -> bool:
    return (getattr(value, "__module__", None) or "").startswith("casty_trio")


def public_callables(module: str) -> list[Callable[..., object]]:
    names = [name for name in dir(importlib.import_module(module)) if not name.startswith("_")]
    values = [getattr(importlib.import_module(module), name) for name in names]
    return [each for each in values if callable(each) and is_ours(each)]


def methods_of(cls: type) -> Iterator[Callable[..., object]]:
    """The public and the special methods of a class, with the inherited ones and the getters of properties."""
    for name, member in inspect.getmembers_static(cls):
        if isinstance(member, property):
            member = member.fget
        elif isinstance(member, cached_property):
            member = member.func
        elif isinstance(member, classmethod | staticmethod):
            member = member.__func__
        if inspect.isfunction(member) and (name.endswith("__") or not name.startswith("_")):
            yield member


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_each_public_callable_has_a_signature(module: str) -> None:
    for each in public_callables(module):
        # Python has no signature for the constructors of built-in classes, such as `Exception` and `dict`.
        inherits_constructor = isinstance(each, type) and issubclass(each, BaseException | dict)
        methods = list(methods_of(each)) if isinstance(each, type) else []
        for function in methods if inherits_constructor else [each, *methods]:
            assert "ForwardRef(" not in str(inspect.signature(function)), function


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_help_shows_each_public_callable_with_its_methods(module: str) -> None:
    for each in public_callables(module):
        text = pydoc.plain(pydoc.render_doc(each))  # `help` passes this to a pager
        for method in methods_of(each) if isinstance(each, type) else [each]:
            if is_ours(method) and not method.__name__.startswith(("_", "<")):
                assert method.__name__ in text, each
                assert f" {method.__name__}(...)\n" not in text, each  # as pydoc shows an unreadable signature
