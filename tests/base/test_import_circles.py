"""The import contracts ignore imports under `TYPE_CHECKING`, because those may go up. This test includes them."""

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import casty_trio

PACKAGE = Path(casty_trio.__file__).parent
MODULES = {
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}


def imports_of(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            names = [f"{node.module}.{alias.name}" for alias in node.names]
            yield from (name if name in MODULES else node.module for name in names)


def test_no_modules_import_each_other_even_for_types() -> None:
    graph = {name: set(imports_of(path)) - {name} for name, path in MODULES.items()}
    order = list(TopologicalSorter(graph).static_order())  # a `CycleError` names the modules of a circle
    assert order.index("casty_trio._actors.base_runtime") < order.index("casty_trio._actors.cell")
