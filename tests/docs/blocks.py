"""Finds the Python blocks of a Markdown page.

A block is a complete program, unless the line before it is the invisible comment `<!-- fragment -->`. The expected output
can follow a program: a line `Output:`, and then a block marked `text`.
"""

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path
from types import ModuleType

BLOCK = re.compile(
    r"(?P<fragment>^[ ]*<!-- fragment -->\n)?"
    r"^(?P<indent>[ ]*)```python[^\n]*\n(?P<code>.*?)^(?P=indent)```[ ]*\n"
    r"(?:\s*^(?P=indent)Output:\s*^(?P=indent)```text[^\n]*\n(?P<output>.*?)^(?P=indent)```[ ]*$)?",
    re.DOTALL | re.MULTILINE,
)


@dataclass(frozen=True)
class Block:
    page: Path
    line: int
    code: str
    is_fragment: bool
    output: str | None

    def __str__(self) -> str:
        return f"{self.page.name}:{self.line}"

    def create_module(self, name: str) -> ModuleType:
        """An empty module whose source is the page. Python 3.15 warns about a traceback through one without a loader."""
        spec = spec_from_loader(name, SourceFileLoader(name, str(self.page)))
        assert spec is not None
        return module_from_spec(spec)

    def run_in(self, module: ModuleType) -> None:
        """Run the code, with the line numbers of the page."""
        exec(compile("\n" * self.line + self.code, self.page, "exec"), vars(module))  # noqa: S102 - our own page


def blocks(page: Path) -> Iterator[Block]:
    text = page.read_text(encoding="utf-8")
    for match in BLOCK.finditer(text):
        output = match["output"]
        yield Block(
            page=page,
            line=text.count("\n", 0, match.start("code")),
            code=textwrap.dedent(match["code"]),
            is_fragment=match["fragment"] is not None,
            output=None if output is None else textwrap.dedent(output),
        )
