"""Tables and JSON for the terminal. Ids and states may come from anybody, so control characters are always escaped."""

import argparse
import io
import json
import shutil
import sys
import unicodedata
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

from casty_trio._monitoring.formatting import duration_text

GAP: Final = "  "

MIN_COLUMN_WIDTH: Final = 16
"""Width in characters down to which the columns of a table are cut, before the last columns are left out."""


def escape_unencodable_output() -> None:
    """Let the standard output escape the characters that its encoding lacks. On Windows, a pipe has one such as cp1252."""
    output = sys.stdout
    if isinstance(output, io.TextIOWrapper):
        output.reconfigure(errors="backslashreplace")


def write_rows(
    options: argparse.Namespace, name: str, values: object, header: Sequence[str], rows: Iterable[Sequence[str]]
) -> None:
    """Print ``header`` and ``rows`` as a table. With ``--json``, print the object ``{name: values}`` instead."""
    if options.json:
        write_json({name: values})
    else:
        write_table(header, rows)


def write_json(value: object) -> None:
    """Print a value as JSON, for programs."""
    sys.stdout.write(json_text(value) + "\n")


def json_text(value: object, indent: int | None = 2) -> str:
    return printable_json(json.dumps(value, indent=indent, ensure_ascii=False))


def printable_json(text: str) -> str:
    """Escape the characters of a JSON document that cannot be printed. Its value stays the same."""
    # Programs read JSON as UTF-8. Other encodings agree with it only on ASCII.
    is_utf8 = (sys.stdout.encoding or "utf-8").lower() == "utf-8"
    escaped = (each for each in set(text) - {"\n"} if not (each.isprintable() and (is_utf8 or each.isascii())))
    return text.translate({ord(each): json.dumps(each)[1:-1] for each in escaped})


def write_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print rows as columns, without cutting anything. The header is empty for further rows of a long table."""
    write_lines(table_lines(header, rows))


def write_lines(lines: Iterable[str]) -> None:
    sys.stdout.writelines(f"{line}\n" for line in lines)


def terminal_width() -> int | None:
    """The width of the terminal; None if the output goes to a file or a pipe."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def table_lines(header: Sequence[str], rows: Iterable[Sequence[str]], width: int | None = None) -> list[str]:
    """Arrange rows as columns. A title that starts with ``>`` aligns its column to the right.

    To fit a ``width``, the widest columns are cut, and then the last ones are left out.
    """
    titles = [title.removeprefix(">") for title in header]
    lines = [*([titles] if header else ()), *(list(map(printable, row)) for row in rows)]
    widths = [max(map(width_of, column)) for column in zip(*lines, strict=True)]
    widths = widths if width is None else _fit_columns(widths, width)
    to_right = {index for index, title in enumerate(header) if title.startswith(">")}

    def cell(line: list[str], index: int) -> str:
        text = cut(line[index], widths[index])
        padding = " " * (widths[index] - width_of(text))
        return padding + text if index in to_right else text + padding

    return [GAP.join(cell(line, index) for index in range(len(widths))).rstrip() for line in lines]


def _fit_columns(widths: list[int], width: int) -> list[int]:
    for count in range(len(widths), 1, -1):
        for limit in range(max(width, MIN_COLUMN_WIDTH), MIN_COLUMN_WIDTH - 1, -1):
            fitted = [min(each, limit) for each in widths[:count]]
            if sum(fitted) + len(GAP) * (count - 1) <= width:
                return fitted
    return [min(each, width) for each in widths[:1]]


def wrapped_lines(label: str, text: str, width: int | None) -> list[str]:
    """Wrap a string to ``width``, at spaces if possible. The first line starts with ``label``; the others are indented."""
    room = None if width is None else max(width - len(label), 2)
    lines = list[str]()
    line = ""
    used = 0
    for character in printable(text):
        used += width_of(character)
        if room is not None and used > room:
            end = line.rindex(" ") + 1 if " " in line[len(line) // 2 :] else len(line)
            lines.append(line[:end].rstrip())
            line = line[end:]
            used = width_of(line + character)
        line += character
    return [(" " * len(label) if index else label) + each for index, each in enumerate([*lines, line])]


def printable(text: str) -> str:
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def printable_lines(text: str) -> str:
    return "\n".join(map(printable, text.split("\n")))


def width_of(text: str) -> int:
    """The number of columns that a printable string takes in a terminal."""
    if text.isascii():
        return len(text)
    marks = ("Mn", "Me")  # they combine with the character before them
    return sum(1 + (unicodedata.east_asian_width(each) in "WF") for each in text if unicodedata.category(each) not in marks)


def cut(text: str, width: int | None) -> str:
    return text if width is None or width_of(text) <= width else _prefix(text, width - 1) + "…"


def _prefix(text: str, width: int) -> str:
    return text[: sum(used <= width for used in accumulate(map(width_of, text)))]


def duration(seconds: float | None) -> str:
    """A duration with its unit; a dash for None and for 0."""
    return duration_text(seconds) if seconds else "-"
