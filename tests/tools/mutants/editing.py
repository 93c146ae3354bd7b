"""Finds a function of the package by its qualified name, and replaces one expression or statement in it.

Code is compared as syntax trees, so line breaks, comments and the file of the function do not matter. In a pattern, `...`
stands for any expression. As the only item of a list, for example of arguments or of a body, it stands for any items.

SQL is in constants, so a change can also name a constant. Then its text is compared.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache, lru_cache
from pathlib import Path
from typing import NamedTuple

__all__ = ["Change", "MismatchError", "find"]


class MismatchError(Exception):
    """The function or the code of a change does not exist exactly once."""


class Change(NamedTuple):
    """One edit in a function of the package.

    Attributes:
        function: the qualified name, such as ``ActorCell.stop``; or the name of a constant.
        old: an expression or a statement that occurs in it exactly once.
        new: the replacement.
    """

    function: str
    old: str
    new: str


class Edit(NamedTuple):
    """A change with its place: the file, and the bytes to replace."""

    path: Path
    start: int
    end: int
    new: str

    def apply(self) -> bytes:
        """Write the file, and return its previous content."""
        before = self.path.read_bytes()
        self.path.write_bytes(before[: self.start] + self.new.encode() + before[self.end :])
        return before


def find(package: Path, change: Change) -> Edit:
    """The place of a change in a package.

    Raises:
        MismatchError: there is no such function or code, or more than one.
    """
    paths = _files_by_name(package).get(change.function.partition(".")[0], ())
    functions = [found for path in paths for found in _functions(path, change.function)]
    if len(functions) != 1:
        raise MismatchError(f"{len(functions)} functions are called {change.function}")
    [(path, function)] = functions
    if isinstance(function, ast.AnnAssign):
        return _find_text(path, function, change)
    pattern = _parse(change.old)
    places = [node for node in ast.walk(function) if _matches(pattern, node)]
    if len(places) != 1:
        raise MismatchError(f"{change.function} contains {len(places)} times: {change.old}")
    lines = path.read_bytes().splitlines(keepends=True)
    [place] = places
    assert isinstance(place, (ast.expr, ast.stmt))
    assert place.end_lineno is not None
    assert place.end_col_offset is not None
    start = sum(map(len, lines[: place.lineno - 1])) + place.col_offset
    end = sum(map(len, lines[: place.end_lineno - 1])) + place.end_col_offset
    new = f"({change.new})" if isinstance(_parse(change.new), ast.expr) else change.new
    return Edit(path, start, end, new)


def _find_text(path: Path, constant: ast.AnnAssign, change: Change) -> Edit:
    lines = path.read_bytes().splitlines(keepends=True)
    text = b"".join(lines[constant.lineno - 1 : constant.end_lineno])
    old = change.old.encode()
    if text.count(old) != 1:
        raise MismatchError(f"{change.function} contains {text.count(old)} times: {change.old}")
    start = sum(map(len, lines[: constant.lineno - 1])) + text.index(old)
    return Edit(path, start, start + len(old), change.new)


@cache
def _files_by_name(package: Path) -> dict[str, set[Path]]:
    """The files that define each top-level class, function or constant. Mutants change no such names."""
    files: dict[str, set[Path]] = {}
    for path in package.rglob("*.py"):
        for name in re.findall(r"^(?:class |def |async def |(?=\w+: Final))(\w+)", path.read_text(), re.MULTILINE):
            files.setdefault(name, set()).add(path)
    return files


def _functions(path: Path, name: str) -> Iterator[tuple[Path, ast.AST]]:
    """The definitions of a qualified name in a file."""
    nodes: list[ast.AST] = [_parse_file(path.read_text())]
    for part in name.split("."):
        nodes = [child for node in nodes for child in ast.iter_child_nodes(node) if _name_of(child) == part]
    yield from ((path, node) for node in nodes)


def _name_of(node: ast.AST) -> object:
    return ast.unparse(node.target) if isinstance(node, ast.AnnAssign) else getattr(node, "name", None)


@lru_cache(maxsize=10)  # more trees would slow down the garbage collections of all later tests
def _parse_file(text: str) -> ast.Module:
    return ast.parse(text)


def _parse(code: str) -> ast.AST:
    [statement] = ast.parse(code).body
    return statement.value if isinstance(statement, ast.Expr) else statement


def _matches(pattern: object, code: object) -> bool:
    if isinstance(pattern, ast.Constant) and pattern.value is ...:
        return isinstance(code, ast.expr)
    if isinstance(pattern, ast.AST):
        fields = [name for name in pattern._fields if name != "ctx"]
        return type(pattern) is type(code) and all(_matches(getattr(pattern, f), getattr(code, f)) for f in fields)
    if isinstance(pattern, list):
        if len(pattern) == 1 and _is_any(pattern[0]):
            return isinstance(code, list)
        return isinstance(code, list) and len(pattern) == len(code) and all(map(_matches, pattern, code, strict=True))
    return pattern == code


def _is_any(item: object) -> bool:
    node = item.value if isinstance(item, ast.Expr) else item
    return isinstance(node, ast.Constant) and node.value is ...
