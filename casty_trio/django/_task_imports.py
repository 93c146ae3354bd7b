"""Finds the task that a stored row names.

An import runs code, and anybody who can write a row chooses the name. But Django allows a task in any module. So the source
of an unknown module is read first, and the module is imported only if it declares that task.
"""

from __future__ import annotations

import ast
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, Final

from casty_trio.django._framework import InvalidTask, module_loading, task_base

MODULES: Final = ("tasks", "jobs")
"""The modules of each installed app that a node imports at its start."""

DECORATORS: Final = ("django.tasks.task", "django_tasks.task")

NO_TASK: Final = (
    "a node cannot import {} as a task: write @task above a top-level function, and import its module in tasks.py of an "
    "installed app. If you have renamed or moved it, keep `old_name = new_name` in its old module"
)


def import_task(path: str) -> Any:
    """Return the task with a dotted path, or raise Django's ``InvalidTask``."""
    module, _, name = path.rpartition(".")
    try:
        # `getattr` would let a module with lazy attributes import further modules.
        found: object = vars(import_module(module)).get(name) if _may_import(module, name) else None
    except (ImportError, SyntaxError, SystemExit) as error:
        raise InvalidTask(NO_TASK.format(path)) from error
    if not issubclass(type(found), task_base.Task):  # `isinstance` would evaluate Django's lazy objects
        raise InvalidTask(NO_TASK.format(path))
    return found


def _may_import(module: str, name: str) -> bool:
    if {"", "__main__"} & set(module.split(".")):
        return False
    if module not in sys.modules:
        module_loading.autodiscover_modules(*MODULES)  # a web process has not done that at its start
    return module in sys.modules or _declares_task(ast.parse(_read_source(module)), name)


def _read_source(module: str) -> bytes:
    """Return the source of a module; empty if it has none. `importlib.util.find_spec` would import its packages."""
    parts = module.split(".")
    folders = sys.path
    origin = ""
    for count, part in enumerate(parts, 1):
        package = sys.modules.get(".".join(parts[:count]))
        spec = PathFinder.find_spec(part, folders) if package is None else package.__spec__
        if spec is None:
            return b""
        folders = list(spec.submodule_search_locations or ())
        origin = spec.origin or ""
    return Path(origin).read_bytes() if origin.endswith(".py") else b""


def _declares_task(source: ast.Module, name: str) -> bool:
    """Whether a top-level function with this name has Django's decorator, and not the ``task`` of another library."""
    imported = dict[str, str]()
    for node in ast.walk(source):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {each.asname or each.name: prefix + each.name for each in node.names}
    for node in source.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name:
            return any(_full_name(each, imported) in DECORATORS for each in node.decorator_list)
    return False


def _full_name(decorator: ast.expr, imported: dict[str, str]) -> str:
    function = decorator.func if isinstance(decorator, ast.Call) else decorator
    first, dot, rest = ast.unparse(function).partition(".")
    return imported.get(first, first) + dot + rest
