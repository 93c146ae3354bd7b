"""Each regular expression of the package needs only linear time, because many of them see the text of a caller.

The inputs are so long that quadratic time would take minutes, and reach the timeout of the test.
"""

import ast
import re
from importlib import import_module
from pathlib import Path

import pytest

import casty_trio
from casty_trio._base.connection_strings import FIXED_SETTINGS, KEYWORD, PASSWORD_IN_URL
from casty_trio._base.failure_guards import OPEN_SCOPE, OTHER_LOOP
from casty_trio._cli.output import wrapped_lines
from casty_trio._stores.sqlite.store import NO_PATHS

LENGTH = 200_000
PACKAGE = Path(casty_trio.__file__).parent
SOURCES = {path: path.read_text(encoding="utf-8") for path in sorted(PACKAGE.rglob("*.py"))}
SCANS = ("search", "sub", "subn", "split", "findall", "finditer")

SCANNING = {name for source in SOURCES.values() for name in re.findall(rf"\b([A-Z_]+)\.(?:{'|'.join(SCANS)})\(", source)}

ONLY_VALID_INPUT = {"_JSON_TOKEN"}
"""This pattern reads the output of `json.dumps`, in which each string ends."""


def patterns_in(path):
    """Yield each pattern of a file, and whether it is tried at each position of a text."""
    for node in ast.walk(ast.parse(SOURCES[path])):
        match node:
            case ast.Call(ast.Attribute(ast.Name("re"), function), [ast.Constant(pattern), *_]) if function in (
                *SCANS,
                "match",
                "fullmatch",
            ):
                yield re.compile(pattern, re.DOTALL), function in SCANS

    if "re.compile" in SOURCES[path]:
        module = import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
        for name, value in vars(module).items():
            if isinstance(value, re.Pattern) and name not in ONLY_VALID_INPUT:
                yield value, name in SCANNING


def long_inputs(pattern):
    """Repeat each word and each sign of the pattern, and end with a character that makes a match fail late."""
    text = pattern.pattern if isinstance(pattern.pattern, str) else pattern.pattern.decode("latin-1")
    for piece in sorted({"a", "1", " ", ":/", *re.findall(r"[A-Za-z]{3,}|\W", text)}):
        repeated = piece * (LENGTH // len(piece)) + "\0"
        yield repeated if isinstance(pattern.pattern, str) else repeated.encode()


def test_patterns_are_found_with_their_use():
    found = dict(patterns_in(PACKAGE / "_base/connection_strings.py"))
    assert (found[PASSWORD_IN_URL], found[KEYWORD]) == (True, False)


@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    "path", [path for path, source in SOURCES.items() if "\nimport re\n" in source], ids=lambda path: path.name
)
def test_patterns_read_long_inputs(path):
    for pattern, scans in patterns_in(path):
        for text in long_inputs(pattern):
            (pattern.search if scans else pattern.fullmatch)(text)


@pytest.mark.timeout(20)
def test_patterns_in_tables_read_long_inputs():
    for source in (*NO_PATHS, *FIXED_SETTINGS.values(), OPEN_SCOPE[0], *(pattern for pattern, _ in OTHER_LOOP.values())):
        pattern = re.compile(source, re.IGNORECASE)
        for text in long_inputs(pattern):
            pattern.search(text)


@pytest.mark.timeout(20)
def test_long_text_is_wrapped_without_loss():
    text = "ä" * LENGTH
    assert "".join(wrapped_lines("", text, 80)) == text
