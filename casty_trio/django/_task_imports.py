"""Finds the task that a stored row names.

An import runs code, and anybody who can write a row chooses the name. But Django allows a task in any module. So the source
of an unknown module is read first, and the module is imported only if it declares that task.
"""

import ast
import sys
from collections import defaultdict
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import Any, Final

from casty_trio.django._framework import InvalidTask, module_loading, task_base

MODULES: Final = ("tasks", "jobs")
"""The modules of each installed app that a node imports at its start."""

DECORATORS: Final = ("django.tasks.task", "django.tasks.base.task", "django_tasks.task", "django_tasks.base.task")

MAX_REEXPORTS: Final = 3
"""The number of imports through which a decorator is followed. They may form a cycle."""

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
    return module in sys.modules or _Source(module).declares_task(name)


def _find_file(module: str) -> Path | None:
    """Return the source file of a module. For a dotted name, `find_spec` would import its packages."""
    parts = module.split(".")
    folders = list[str]()
    origin = ""
    for count, part in enumerate(parts, 1):
        if (package := sys.modules.get(".".join(parts[:count]))) is not None:
            spec = package.__spec__
        else:  # an editable install may have its own finder
            spec = find_spec(part) if count == 1 else PathFinder.find_spec(part, folders)
        if spec is None:
            return None
        folders = list(spec.submodule_search_locations or ())
        origin = spec.origin or ""
    return Path(origin) if origin.endswith(".py") else None


class _Source:
    """The global names of a module, as far as they can be read without running it."""

    def __init__(self, module: str) -> None:
        file = _find_file(module)
        self._module = module
        self._package = module if file and file.stem == "__init__" else module.rpartition(".")[0]
        self._imports = defaultdict[str, list[str]](list)  # the branches of `try` or `if` may bind the same name
        self._definitions = defaultdict[str, list[ast.AST]](list)
        self._collect(ast.parse(file.read_bytes() if file else b""))

    def _collect(self, node: ast.AST) -> None:
        match node:
            case ast.Import():
                for each in node.names:
                    self._imports[each.asname or each.name].append(each.name)
            case ast.ImportFrom():
                origin = resolve_name("." * node.level + (node.module or ""), self._package)
                for each in node.names:
                    self._imports[each.asname or each.name].append(f"{origin}.{each.name}")
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                self._definitions[node.name].append(node)
            case ast.Assign(targets=[ast.Name(name)], value=value):
                self._definitions[name].append(value)
            case _:
                for child in ast.iter_child_nodes(node):
                    self._collect(child)

    def declares_task(self, name: str) -> bool:
        """Whether a function with this name gets Django's decorator, and not the ``task`` of another library."""
        definitions = self._definitions[name]
        functions = [each for each in definitions if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
        decorators = [each for function in functions for each in function.decorator_list]
        if functions:
            decorators += [each for each in definitions if isinstance(each, ast.Call)]  # `work = task(work)`
        return any(self._is_decorator(path, MAX_REEXPORTS) for each in decorators for path in self._paths_of(each))

    def _paths_of(self, node: ast.AST) -> list[str]:
        """Return the dotted paths that an expression may name or call."""
        while isinstance(node, ast.Call):
            node = node.func
        written = ast.unparse(node)
        first, dot, rest = written.partition(".")
        return [each + dot + rest for each in self._imports[first]] or [written if dot else f"{self._module}.{first}"]

    @classmethod
    def _is_decorator(cls, path: str, reexports: int) -> bool:
        """Whether a path names Django's decorator, or a wrapper that uses it."""
        if path in DECORATORS:
            return True
        if reexports < 0 or not all(part.isidentifier() for part in path.split(".")) or "." not in path:
            return False
        module, _, name = path.rpartition(".")
        source = cls(module)
        nodes = [node for each in source._definitions[name] for node in ast.walk(each)]
        used = {path for node in nodes if isinstance(node, ast.Name | ast.Attribute) for path in source._paths_of(node)}
        origins = source._imports[name] + [each.replace("*", name) for each in source._imports["*"]]
        return not used.isdisjoint(DECORATORS) or any(cls._is_decorator(each, reexports - 1) for each in origins)
