"""A shield protects only a step that has started."""

from dataclasses import dataclass

import anyio
import pytest

from casty_trio import Entity, Workflow, step
from casty_trio.errors import AwaitedWorkflowCancelledError
from casty_trio.testing import TestSystem

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@dataclass
class Shelf:
    reserved: int = 0


class Stock(Entity[Shelf]):
    async def reserve(self) -> None:
        await anyio.sleep(2)
        self.state.reserved += 1


class Checkout(Workflow[str, None]):
    def __init__(self, charged: list[str]) -> None:
        self.charged = charged

    @step(shield=True)
    async def charge(self, item: str) -> None:
        self.charged.append(item)

    async def run(self, item: str) -> None:
        await self.ctx.entity(Stock, item).reserve()
        await self.charge(item)


async def test_shielded_step_does_not_start_after_the_cancellation(entity_system: TestSystem) -> None:
    """F6: the cancellation arrives during the call before it."""
    charged = list[str]()
    entity_system.serve(Stock)
    entity_system.serve(Checkout, charged)
    checkout = entity_system.workflow(Checkout, "order")
    await checkout.start("tea")
    await anyio.sleep(1)
    await checkout.cancel()
    with pytest.raises(AwaitedWorkflowCancelledError):
        await checkout.result()
    assert charged == []
