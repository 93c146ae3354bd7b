"""Lists the functions whose results differ in a replay, and searches the source code of ``run`` for their calls.

The search only leads to warnings. It leaves out nested functions and lambdas, because they may be steps.
"""

import ast
import inspect
import linecache
import random
import secrets  # noqa: TID251 - its functions are only compared
import time  # noqa: TID251 - its functions are only compared
import uuid  # noqa: TID251 - its functions are only compared
from collections.abc import Iterator
from datetime import date, datetime
from functools import lru_cache
from tokenize import TokenError
from types import CodeType, FunctionType, ModuleType
from typing import Final

from casty_trio._workflows.steps.decorator import step_of

REPLACEMENTS: Final[dict[object, tuple[str, str]]] = {
    getattr(owner, name): (f"{owner.__name__}.{name}()", replacement)
    for owner, names, replacement in (
        (datetime, ["now", "utcnow", "today"], "self.ctx.now()"),
        (date, ["today"], "self.ctx.now().date()"),
        (time, ["time", "time_ns"], "self.ctx.now().timestamp()"),
        (uuid, ["uuid1", "uuid4", "uuid6", "uuid7"], "self.ctx.uuid()"),
        (random, vars(random)["__all__"], "self.ctx.random(), or random.Random(self.ctx.random())"),
        (secrets, ["token_bytes", "token_hex", "token_urlsafe", "randbelow"], "a step"),
    )
    for name in names
    if inspect.isroutine(getattr(owner, name, None))
}
"""The name and the replacement of each function that ``run`` must not call."""


def describe_call(function: object, file: str, line: int) -> str:
    """Return the message about a call of one of the functions in `REPLACEMENTS`."""
    name, replacement = REPLACEMENTS[function]
    return f"run calls {name} at {file}:{line}, whose result differs in a replay: use {replacement}"


def find_nondeterministic_calls(cls: type) -> Iterator[str]:
    """Yield a message for each such call in ``run``, and in the methods and the functions of its module that it calls."""
    functions = [inspect.getattr_static(cls, "run")]
    for each in functions:  # the loop appends to the list
        function = inspect.unwrap(each)
        if not isinstance(function, FunctionType):
            continue
        for name, line in _calls_in(function.__code__):
            called = _resolve(name, function, cls)
            if inspect.isroutine(called) and called in REPLACEMENTS:
                yield describe_call(called, function.__code__.co_filename, line)
            elif isinstance(called, FunctionType) and step_of(called) is None and called not in functions:
                is_own = name.startswith("self.") or called.__module__ == function.__module__
                functions += [called] if is_own else []


@lru_cache(maxsize=1024)
def _calls_in(code: CodeType) -> list[tuple[str, int]]:
    """Return the called expression and the line of each call in a function; nothing if its source is not available."""
    first_line = code.co_firstlineno
    try:
        # `inspect.getsourcelines` would block the node, because it looks at the files of all imported modules.
        lines = inspect.getblock(linecache.getlines(code.co_filename)[first_line - 1 :]) or ["\n"]
        # `dedent` would fail on a method that contains a string with unindented lines.
        tree = ast.parse("".join(["if True:\n" if lines[0][0].isspace() else "\n", *lines]))
    except TokenError, SyntaxError:  # the file has changed since its import
        return []
    definitions = (each.body for each in ast.walk(tree) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
    nodes = list[ast.AST](next(definitions, ()))
    for node in nodes:  # the loop appends to the list
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            nodes += ast.iter_child_nodes(node)
    return [(ast.unparse(node.func), first_line + node.lineno - 2) for node in nodes if isinstance(node, ast.Call)]


def _resolve(name: str, function: FunctionType, cls: type) -> object:
    """Return the object that a dotted name means in a function; None if that is known only when the function runs."""
    first, *attributes = name.split(".")
    code = function.__code__
    if first == "self" and len(attributes) == 1:
        member: object = inspect.getattr_static(cls, attributes[0], None)
        return getattr(member, "__func__", member)  # of a static method or a class method
    if first in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
        return None
    value: object = function.__globals__.get(first)
    for attribute in attributes:
        # Other objects are left alone, because a lazy proxy would run code of the program.
        value = getattr(value, attribute, None) if type(value) in (ModuleType, type) else None
    return value
