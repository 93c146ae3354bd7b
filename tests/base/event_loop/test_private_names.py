"""Only four modules of the package use private names of Trio, asyncio or anyio."""

import ast
from pathlib import Path

import casty_trio

PACKAGE = Path(casty_trio.__file__).parent
LIBRARIES = {"trio", "asyncio", "anyio", "uvloop"}
OF_OTHER_MODULES = {
    "_current_frames",
    "_getframe",
    "_fields",
    "_field_defaults",
    "_asdict",
    "_replace",
    "_actions",
    "_group_actions",
    "_mutually_exclusive_groups",
}
"""Private names of ``sys``, named tuples and ``argparse``."""


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__")


def foreign_private_names(tree: ast.Module, own: set[str]) -> set[str]:
    """Private modules of the libraries, and private attributes that no code of the package defines."""
    found: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [f"{getattr(node, 'module', '')}.{each.name}".strip(".").split(".") for each in node.names]
            found |= {".".join(parts) for parts in names if parts[0] in LIBRARIES and any(map(is_private, parts))}
        elif isinstance(node, ast.Attribute) and is_private(node.attr) and node.attr not in own:
            found.add(node.attr)
    return found


def defined_names(tree: ast.Module) -> set[str]:
    names: set[str] = set()
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                names.add(name)
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                names.add(name)
    return names


def test_only_four_modules_use_private_names() -> None:
    """Trio has no public way to seed the order of its tasks. The other modules give their reasons themselves."""
    trees = {str(path.relative_to(PACKAGE)): ast.parse(path.read_text("utf-8")) for path in PACKAGE.rglob("*.py")}
    own = set[str]().union(*map(defined_names, trees.values()), OF_OTHER_MODULES)
    found = {name: private for name, tree in trees.items() if (private := foreign_private_names(tree, own))}
    assert found == {
        "_base/event_loop/open_scopes.py": {"_cancel_status", "_nested_child_finished"},
        "testing/_virtual_clock.py": {"trio._core._run"},
        "_base/event_loop/trio_loop.py": {"trio._core._run_context.GLOBAL_RUN_CONTEXT"},
        "_workflows/loop/workflow_loop.py": {"_enter_task", "_leave_task", "_get_running_loop", "_set_running_loop"},
    }
