"""Fixtures of the tests of sharding."""

from typing import Any

import pytest

from casty_trio.testing import Simulation, simulate
from tests.cluster.sharding.nodes import Program, Runner
from tests.helpers.internals import node_of
from tests.sim.shop import make_node, open_shop


@pytest.fixture(params=[False, True], ids=["direct", "checked"])
def on_node(request: pytest.FixtureRequest) -> Runner:
    """Run a program on a node with carts, with and without `check_serialization`. With it, messages are encoded as
    between nodes.
    """

    def run(program: Program, **settings: Any) -> None:
        async def scenario(sim: Simulation) -> None:
            async with make_node(sim, check_serialization=request.param, **settings) as node:
                assert node_of(node).check.enabled is request.param
                await program(node, open_shop(node))

        simulate(scenario, 1)

    return run
