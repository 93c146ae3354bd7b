"""The tree of nurseries and tasks in the README is a part of that of a running node."""

import re
from collections.abc import Iterator
from pathlib import Path

import trio
import trio.testing

from casty_trio import ActorContext, Behavior, Behaviors, ClusteredActorSystem

README = Path(__file__).parents[2] / "README.md"
SHOWN = ("shop (membership)", "shop (services)", "shop (sharding)", "/ (supervisor)", "/ann")


def branches(parent: trio.lowlevel.Task) -> Iterator[str]:
    nurseries = []
    for nursery in parent.child_nurseries:
        tasks = sorted((task.name, branches(task)) for task in nursery.child_tasks if task.name.startswith(SHOWN))
        if len(tasks) == 1:
            [(name, lines)] = tasks
            nurseries.append((f"nursery ── {name}", lines))
        elif tasks:
            nurseries.append(("nursery", draw(tasks)))
    return draw(nurseries)


def draw(children: list[tuple[str, Iterator[str]]]) -> Iterator[str]:
    for number, (name, lines) in enumerate(children, 1):
        first, rest = ("└─ ", "   ") if number == len(children) else ("├─ ", "│  ")
        yield first + name
        yield from (rest + line for line in lines)


def test_readme_shows_the_tasks_of_a_running_node() -> None:
    def with_child(ctx: ActorContext[str]) -> Behavior[str]:
        ctx.spawn(Behaviors.ignore(), "cart")
        return Behaviors.ignore()

    async def main() -> list[str]:
        tree = ["main"]
        async with ClusteredActorSystem("shop") as system:
            system.spawn(Behaviors.setup(with_child), "ann")
            await trio.testing.wait_all_tasks_blocked()
            tree += branches(trio.lowlevel.current_task())
        return tree

    [shown] = re.findall(r"^```text\n(main\b.*?)^```", README.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)
    assert [line.partition("#")[0].rstrip() for line in shown.splitlines()] == trio.run(main)
