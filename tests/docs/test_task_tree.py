"""The tree of nurseries and tasks in the README is that of a running system."""

import re
from collections.abc import Iterator
from pathlib import Path

import trio
import trio.testing

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors

README = Path(__file__).parents[2] / "README.md"


def branches(parent: trio.lowlevel.Task | trio.Nursery) -> Iterator[str]:
    if isinstance(parent, trio.Nursery):
        children = [(task.name, branches(task)) for task in sorted(parent.child_tasks, key=lambda task: task.name)]
    else:
        children = [("nursery", branches(nursery)) for nursery in parent.child_nurseries]
    for number, (name, lines) in enumerate(children, 1):
        first, rest = ("└─ ", "   ") if number == len(children) else ("├─ ", "│  ")
        yield first + name
        yield from (rest + line for line in lines)


def test_readme_shows_the_tasks_of_a_running_system() -> None:
    def with_child(ctx: ActorContext[str]) -> Behavior[str]:
        ctx.spawn(Behaviors.ignore(), "cart")
        return Behaviors.ignore()

    async def main() -> list[str]:
        tree = ["main"]
        async with ActorSystem("shop") as system:
            system.spawn(Behaviors.setup(with_child), "ann")
            await trio.testing.wait_all_tasks_blocked()
            tree += branches(trio.lowlevel.current_task())
        return tree

    [shown] = re.findall(r"^```text\n(main\b.*?)^```", README.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)
    assert [line.partition("#")[0].rstrip() for line in shown.splitlines()] == trio.run(main)
