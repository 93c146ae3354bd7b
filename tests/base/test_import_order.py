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


def imports_in(node: ast.AST, *, for_types: bool = False) -> Iterator[tuple[str, bool]]:
    """Yield the name of each imported module, and whether only type checkers import it."""
    if isinstance(node, ast.Import):
        yield from ((alias.name, for_types) for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and node.module:
        names = [f"{node.module}.{alias.name}" for alias in node.names]
        yield from ((name if name in MODULES else node.module, for_types) for name in names)

    checked = node.body if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING") else []
    for child in ast.iter_child_nodes(node):
        yield from imports_in(child, for_types=for_types or child in checked)


def test_only_an_import_for_types_from_the_same_folder_closes_a_circle() -> None:
    """The folder of a module includes its subfolders. So a part never names the class above it that imports the part."""
    graph: dict[str, set[str]] = {module: set() for module in MODULES}
    for module, path in MODULES.items():
        for imported, for_types in imports_in(ast.parse(path.read_bytes())):
            if imported not in MODULES or imported == module:
                continue
            if not (for_types and MODULES[imported].is_relative_to(path.parent)):
                graph[module].add(imported)

    order = list(TopologicalSorter(graph).static_order())  # a `CycleError` names the modules of a circle
    assert order.index("casty_trio._actors.base_runtime") < order.index("casty_trio._actors.runtime")
