"""The list in docs/develop/design.md of the files that an ask passes through."""

import re
import sys
from pathlib import Path
from types import FrameType

import casty_trio
from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio.testing import Simulation
from tests.sim.shop import Carts, GetAll, carts_of, entity_request, run_node_and_client

PACKAGE = Path(casty_trio.__file__).parent
PAGE = Path(__file__).parents[2] / "docs" / "develop/design.md"


def files_of_one_ask() -> set[str]:
    """The files whose functions run during an ask to a running entity."""

    async def scenario(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> set[str]:
        files = set[str]()

        def add_file(frame: FrameType, event: str, _: object) -> None:
            path = Path(frame.f_code.co_filename)
            if event == "call" and path.is_relative_to(PACKAGE):
                files.add(path.relative_to(PACKAGE).as_posix())

        await client.ask(carts_of(client), entity_request("a", GetAll))  # starts the entity
        before = sys.getprofile()
        sys.setprofile(add_file)
        try:
            await client.ask(carts_of(client), entity_request("a", GetAll))
        finally:
            sys.setprofile(before)
        return files

    return run_node_and_client(scenario)


def test_ask_passes_through_the_listed_files() -> None:
    page = PAGE.read_text(encoding="utf-8")
    section = page.partition("### One ask, from a client to an entity and back\n")[2].partition("\n### ")[0]
    listed = re.findall(r"^\d+\. `([\w/]+\.py)`", section, re.MULTILINE)
    assert 0 < len(listed) <= 12
    assert set(listed) <= files_of_one_ask()
