"""Draws the tree of actors for `ActorSystem.tree`. Nothing recurses: trees may be deeper than Python's stack."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from casty_trio._actors.supervision.life_cycle import RESTARTING
from casty_trio._base.event_loop import current_time

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell
    from casty_trio._actors.children import Children


def draw(top_level: Children) -> Iterator[str]:
    """Yield one line of the tree diagram for each actor, with its name, its activity and the length of its mailbox."""
    remaining = _branches(top_level, "")
    while remaining:
        cell, indent, is_last = remaining.pop()
        yield f"{indent}{'└── ' if is_last else '├── '}{cell.name}  {_activity_of(cell)}, {cell.queued} queued"
        if cell.children is not None:
            remaining += _branches(cell.children, f"{indent}{'    ' if is_last else '│   '}")


def _branches(children: Children, indent: str) -> list[tuple[ActorCell[Any], str, bool]]:
    """The children, the last one first, each with its indentation, and whether it is the last."""
    cells = list(children.cells.values())
    return [(cell, indent, cell is cells[-1]) for cell in reversed(cells)]


def _activity_of(cell: ActorCell[Any]) -> str:
    if cell.stopping:
        return "stopping"
    if cell.life.state is RESTARTING:
        return "waiting to restart"
    return "running" if cell.busy_since is None else f"busy for {current_time() - cell.busy_since:.1f} s"
