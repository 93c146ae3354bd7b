"""The steps in docs/develop/design.md that the call of a method passes through."""

import re
import sys
from pathlib import Path
from types import FrameType

from anyio.lowlevel import checkpoint

import casty_trio
from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio.testing import Simulation
from tests.sim.shop import Carts, run_node_and_client

PACKAGE = Path(casty_trio.__file__).parent
PAGE = Path(__file__).parents[2] / "docs" / "develop/design.md"


class Room(Actor):
    async def say(self, line: str) -> int:
        await checkpoint()
        return len(line)


def functions_of_one_call() -> list[tuple[str, str]]:
    """The file and the name of each function that starts or resumes during a client's call of a running actor, in order."""

    async def scenario(
        sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts
    ) -> list[tuple[str, str]]:
        functions = list[tuple[str, str]]()

        def add_function(frame: FrameType, event: str, _: object) -> None:
            path = Path(frame.f_code.co_filename)
            if event == "call" and path.is_relative_to(PACKAGE):
                functions.append((path.relative_to(PACKAGE).as_posix(), frame.f_code.co_qualname))

        node.spawn(Behaviors.sharded(Room))
        await client.proxy(Room, "lobby").say("hello")  # starts the actor
        before = sys.getprofile()
        sys.setprofile(add_function)
        try:
            await client.proxy(Room, "lobby").say("hello")
        finally:
            sys.setprofile(before)
        return functions

    return run_node_and_client(scenario)


def test_call_passes_through_the_listed_functions_in_their_order() -> None:
    page = PAGE.read_text(encoding="utf-8")
    section = page.partition("### One call, from a client to a method and back\n")[2].partition("\n### ")[0]
    steps = re.findall(r"^\d+\. `([\w/]+\.py)`: `([\w.]+)`", section, re.MULTILINE)
    assert len(steps) == len(re.findall(r"^\d+\. ", section, re.MULTILINE)) > 0

    remaining = iter(functions_of_one_call())
    for step in steps:
        assert step in remaining  # this consumes the functions up to the step
