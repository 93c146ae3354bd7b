"""A cancellation counts from the moment at which it is stored, however late the worker reads it."""

import anyio
import pytest

from casty_trio import Workflow, step
from casty_trio._stores.workflow_commands import RunCommand
from casty_trio.errors import AwaitedWorkflowCancelledError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem

pytestmark = pytest.mark.anyio


class Sale(Workflow[None, None]):
    def __init__(self, store: MemoryStore, charged: anyio.Event) -> None:
        self._store = store
        self._charged = charged

    async def run(self, _: None) -> None:
        await self.cancel_without_a_hint()
        await self.charge()

    @step(shield=True)
    async def cancel_without_a_hint(self) -> None:
        await self._store.runs.apply([RunCommand("cancel", "Sale", self.ctx.id)])

    @step(shield=True)
    async def charge(self) -> None:
        self._charged.set()


async def test_no_step_starts_after_a_cancellation_is_stored() -> None:
    """F6"""
    store = MemoryStore()
    charged = anyio.Event()
    async with TestSystem(store=store) as node:
        node.serve(Sale, store, charged)
        await node.workflow(Sale, "1").start(None)
        with pytest.raises(AwaitedWorkflowCancelledError):
            await node.workflow(Sale, "1").result()
    assert not charged.is_set()
