"""The tree of nurseries, and the layers of the package, which come from the import contract in pyproject.toml."""

import tomllib
from pathlib import Path

from tests.pictures.drawing import WIDTH, Box, Drawing, Tone

PROJECT = Path(__file__).parents[2] / "pyproject.toml"
BANDS: dict[str, tuple[str, Tone]] = {
    "testing": ("Tools", "grey"),
    "events": ("Systems", "blue"),
    "workflows": ("Durability", "green"),
    "sharding": ("Cluster", "blue"),
    "actors": ("Actors", "amber"),
    "leases": ("Network", "blue"),
    "failure_guards": ("Basics", "grey"),
}
"""A band starts with the layer that contains this module."""

LETTER = 7.9  # the width of a letter of code


def nurseries() -> Drawing:
    drawing = Drawing("The tree of actors is a tree of nurseries", 410)
    system = drawing.box(Box(360, 46, 330, 44), "grey", '`async with ActorSystem("shop")`')
    parent = system
    levels: list[tuple[str, list[tuple[str, Tone]]]] = [
        ("nursery of the system", [("stock", "blue"), ("orders", "blue"), ("mailer", "blue")]),
        ("nursery of orders", [("order-1", "blue"), ("order-2", "blue"), ("order-3", "blue")]),
        ("nursery of order-2", [("payment", "blue"), ("background task", "green")]),
    ]
    for depth, (name, tasks) in enumerate(levels):
        top = 94 + depth * 104
        nursery = Box.between(136, top, 584, top + 84)
        drawing.rectangle(nursery, "frame dashed grey", 12)
        drawing.path("line grey", parent.bottom(), nursery.top())
        drawing.remark((150, top + 17), name, anchor="start")
        width = 432 / len(tasks)
        boxes = [Box(144 + (index + 0.5) * width, top + 52, width - 12, 38) for index in range(len(tasks))]
        for box, (task, tone) in zip(boxes, tasks, strict=True):
            drawing.box(box, tone, task)
        parent = boxes[1]
    drawing.remark((70, 122), "A stop goes\ndown, and\nchildren\nend first", "blue")
    drawing.arrow((70, 170), (70, 386), tone="blue")
    drawing.remark((650, 358), "An escalated\nfailure\ngoes up", "red")
    drawing.arrow((650, 320), (650, 46), system.right(), tone="red")
    return drawing


def bands() -> list[tuple[str, Tone, list[list[str]]]]:
    """The name, tone and layers of each band. A layer is a list of modules."""
    contracts = tomllib.loads(PROJECT.read_text(encoding="utf-8"))["tool"]["importlinter"]["contracts"]
    [contract] = [contract for contract in contracts if contract["type"] == "layers"]
    found: list[tuple[str, Tone, list[list[str]]]] = []
    for layer in contract["layers"]:
        modules = layer.split(" | ")
        found += [(*BANDS[module], []) for module in modules if module in BANDS]
        found[-1][2].append(modules)
    return found


def layers() -> Drawing:
    drawing = Drawing("The layers of the package")
    y = 42.0
    for name, tone, members in bands():
        drawing.text((26, y), name, f"bold toned {tone}", "start")
        x = 120.0
        for modules in members:
            label = " | ".join(modules)
            width = len(label) * LETTER + 20
            if x + width > WIDTH - 24:
                x, y = 120, y + 38
            drawing.box(Box(x + width / 2, y, width, 30), tone, f"`{label}`")
            x += width + 8
        drawing.path("rule", (24, y + 26), (WIDTH - 24, y + 26))
        y += 52
    rule = "A module imports only modules to its right and below it. Modules in one box do not import each other."
    drawing.remark((WIDTH / 2, y), rule)
    drawing.height = y + 28
    return drawing
