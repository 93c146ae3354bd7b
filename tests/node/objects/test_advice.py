"""The errors and warnings about a sharded `Actor` point to their real cause."""

import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import anyio
import pytest

from casty_trio import Actor, Behavior, Behaviors, Call, reentrant
from casty_trio.errors import AskError, CastyError
from casty_trio.testing import Conditions, Simulation, simulate
from tests.actors.objects.desks import Desk, read
from tests.node.objects.places import supervised_desk
from tests.node.objects.test_other_processes import client_of
from tests.node.test_planned_stop_on_both_loops import node

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


@dataclass
class Token:
    text: str


class Model(Actor):
    @reentrant
    async def tokens(self) -> AsyncIterator[Token]:
        yield Token("hello")


def model(entity_id: str) -> Behavior[Call[Model]]:
    return Behaviors.of(Model)


def test_error_for_an_annotation_that_cannot_be_resolved_names_type_checking() -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, client_of(sim) as client:
            a.spawn(Behaviors.sharded(model, num_shards=1), "models")
            await anyio.sleep(1)
            with pytest.raises(CastyError, match=r"If you have annotated a specific type, .* TYPE_CHECKING"):
                await read(client, client.proxy(Model, client.entity_ref("models", "ann")).tokens)

    simulate(scenario, seed=1)


def test_exit_with_many_open_streams_warns_once_for_each_type(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async def listen(type_name: str, entity_id: str) -> None:
            with suppress(AskError):
                await read(a, a.proxy(Desk, a.entity_ref(type_name, entity_id)).listen)

        async with anyio.create_task_group() as group, node(sim, "a") as a:
            for type_name in ("desks", "tables"):
                a.spawn(Behaviors.sharded(supervised_desk, num_shards=1), type_name)
                for number in range(10):
                    group.start_soon(listen, type_name, str(number))
            await anyio.sleep(2)
        assert a.report().cancelled_work == 20

    simulate(scenario, seed=1)
    assert sorted(text.split("/")[1] for text in caplog.messages if "its work was cancelled" in text) == ["desks", "tables"]


class Prices(Actor):
    @reentrant
    async def follow(self) -> AsyncIterator[int]:
        while True:
            yield 1


def test_late_confirmation_of_a_stream_item_is_not_called_a_dropped_tell(caplog: pytest.LogCaptureFixture) -> None:
    """The client confirms an item after the node has stopped the stream."""

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.001, 0.002)))

        async def run_node() -> None:
            async with node(sim, "a") as a:
                a.spawn(Behaviors.sharded(Prices))
                await anyio.sleep(1.2)

        async with anyio.create_task_group() as nursery:
            nursery.start_soon(run_node)
            await anyio.sleep(1)
            async with client_of(sim) as client:
                with suppress(CastyError):
                    async with client.stream(client.proxy(Prices, "gold").follow) as prices:
                        async for _ in prices:
                            await anyio.sleep(0.001)

    caplog.set_level(logging.DEBUG, "casty_trio")
    for seed in range(4):
        simulate(scenario, seed)
    assert "/ is not exposed to clients" in caplog.text  # in the line about the dead letter
    assert "a tell of a client is dropped" not in caplog.text
