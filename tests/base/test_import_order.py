"""The order of imports. Unlike the import contracts, these tests also see the imports for types and by a string."""

import ast
import tomllib
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Literal, NamedTuple

import casty_trio

PACKAGE = Path(casty_trio.__file__).parent
PROJECT = Path(__file__).parents[2] / "pyproject.toml"
MODULES = {
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}
LOADERS = {"__import__", "import_extra", "import_module", "resolve_name", "run_module"}

type Kind = Literal["plain", "types", "string"]


class Import(NamedTuple):
    importer: str
    imported: str
    kind: Kind


def names_imported_by(node: ast.AST) -> list[str]:
    match node:
        case ast.Import(names=names):
            return [alias.name for alias in names]
        case ast.ImportFrom(module=str(module), names=names):
            return [f"{module}.{alias.name}" if f"{module}.{alias.name}" in MODULES else module for alias in names]
        case ast.Call(func=ast.Name(id=function) | ast.Attribute(attr=function)) if function in LOADERS:
            return [str(each.value).partition(":")[0] for each in ast.walk(node) if isinstance(each, ast.Constant)]
        case _:
            return []


def imports_in(source: str) -> Iterator[tuple[str, Kind]]:
    may_call_loader = any(name in source for name in LOADERS)
    waiting: list[tuple[ast.AST, Kind]] = [(ast.parse(source), "plain")]
    while waiting:
        node, kind = waiting.pop()
        yield from ((name, "string" if isinstance(node, ast.Call) else kind) for name in names_imported_by(node))

        match node:
            case ast.If(test=ast.Name(id="TYPE_CHECKING") | ast.Attribute(attr="TYPE_CHECKING")):
                for_types = node.body
            case _:
                for_types = []

        # Most nodes are in expressions, so leaving these out saves seconds.
        children = [each for each in ast.iter_child_nodes(node) if may_call_loader or not isinstance(each, ast.expr)]
        waiting += [(child, "types" if child in for_types else kind) for child in children]


@cache
def imports_of_the_package() -> list[Import]:
    return [
        Import(module, imported, kind)
        for module, path in MODULES.items()
        for imported, kind in imports_in(path.read_text(encoding="utf-8"))
        if imported in MODULES and imported != module
    ]


def layer_heights() -> dict[str, int]:
    """The height of each layer of the import contract. The package itself counts as one of the public modules."""
    contracts = tomllib.loads(PROJECT.read_text(encoding="utf-8"))["tool"]["importlinter"]["contracts"]
    [rows] = [contract["layers"] for contract in contracts if contract["type"] == "layers"]
    heights = {f"casty_trio.{layer}": height for height, row in enumerate(reversed(rows)) for layer in row.split(" | ")}
    return heights | {"casty_trio": heights["casty_trio.actors"]}


def test_each_kind_of_import_is_found() -> None:
    source = "if TYPE_CHECKING:\n import a\nelse:\n import b\ndef load():\n importlib.import_module('c')"
    assert set(imports_in(source)) == {("a", "types"), ("b", "plain"), ("c", "string")}


def test_no_module_imports_one_of_a_higher_layer() -> None:
    heights = layer_heights()

    def height(module: str) -> int:
        return heights[".".join(module.split(".")[:2])]

    assert [each for each in imports_of_the_package() if height(each.imported) > height(each.importer)] == []


def test_no_module_of_the_package_is_imported_by_a_string() -> None:
    assert [each for each in imports_of_the_package() if each.kind == "string"] == []


def test_only_an_import_for_types_from_the_same_folder_closes_a_circle() -> None:
    """The folder of a module includes its subfolders. So a part never names the class above it that imports the part."""
    graph = TopologicalSorter[str]()
    for importer, imported, kind in imports_of_the_package():
        if kind != "types" or not MODULES[imported].is_relative_to(MODULES[importer].parent):
            graph.add(importer, imported)

    order = list(graph.static_order())  # a `CycleError` names the modules of a circle
    assert order.index("casty_trio._base.env") < order.index("casty_trio._actors.system")
