"""The guarantees for local and durable actors are tested on asyncio, too, in the usual run."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]


def guarantees_tested_on_asyncio(text: str) -> Iterator[str]:
    """The guarantees in the docstrings of a module's tests that run on asyncio, and need no extra session."""
    body = ast.parse(text).body
    module_marks = [ast.unparse(each) for each in body if isinstance(each, ast.Assign)]
    module_marks = [mark for mark in module_marks if mark.startswith("pytestmark")]
    for test in body:
        if isinstance(test, ast.FunctionDef | ast.AsyncFunctionDef) and test.name.startswith("test_"):
            marks = " ".join([*module_marks, *map(ast.unparse, test.decorator_list)])
            has_both_loops = isinstance(test, ast.AsyncFunctionDef) and "mark.anyio" in marks
            has_both_loops |= any(argument.arg == "loop_name" for argument in test.args.args)
            if has_both_loops and not re.search(r"only_on_trio|mark\.long|mark\.servers", marks):
                yield from re.findall(r"\b[LD]\d+\b", ast.get_docstring(test) or "")


def test_each_guarantee_for_local_and_durable_actors_has_a_test_on_asyncio() -> None:
    documented = set(re.findall(r"^\*\*([LD]\d+)\. ", (ROOT / "docs/semantics.md").read_text(), re.MULTILINE))
    texts = [path.read_text() for path in (ROOT / "tests").rglob("test_*.py") if "_py3" not in path.name]
    tested = {name for text in texts if re.search("anyio|loop_name", text) for name in guarantees_tested_on_asyncio(text)}
    assert {"L1", "D1"} <= documented
    assert sorted(documented - tested) == []
