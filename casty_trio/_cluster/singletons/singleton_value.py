"""Moves the kept value of a singleton between nodes that have a `ClusterMemory`; see `_cluster.memory`.

A host does not know its successor for certain, so it offers the value to any member. A node asks all members for the value
when its claim has succeeded, because no other node can start the actor then. It starts the actor only after the old host
has deleted its copy, so a crash of the new host cannot bring that copy back.
"""

from collections.abc import Callable
from typing import Final

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._cluster.memory import NodeMemory, ValueGroup, for_each
from casty_trio._cluster.singletons.placement import SingletonPhase, SingletonState

ANY_MOVE: Final = (0, 0, 0)


class SingletonValue:
    """The value of one singleton on a node that may host it.

    Parameters:
        nursery: runs the fetch.
        path: the path of the singleton.
        state: returns the state machine, which is replaced when this node joins again, or stops the singleton.
        on_fetched: called when `collect` or `is_fetching` may have another result.

    Attributes:
        is_fetching: whether the value may be on its way here. Meanwhile, this node must not release the singleton.
    """

    def __init__(
        self,
        memory: NodeMemory,
        nursery: ServiceNursery,
        path: str,
        state: Callable[[], SingletonState],
        on_fetched: Callable[[], None],
    ) -> None:
        self.is_fetching: bool = False
        self._memory = memory
        self._nursery = nursery
        self._group = ValueGroup(path)
        self._state = state
        self._on_fetched = on_fetched
        self._has_task = False
        self._owner: SingletonState | None = None  # the state machine whose claim has brought the value here

    def collect(self) -> bool:
        """Return whether the value is here, so that the actor may start. If it is not, fetch it in the background."""
        if self._owner is not self._state() and not self._has_task:
            self._has_task = True
            self._nursery.start_soon(self._collect, "kept value")
        return self._owner is self._state()

    async def _collect(self) -> None:
        await self._memory.wait_checked()
        state = self._state()

        async def fetch_from(uid: int) -> None:
            values = await self._memory.fetch(uid, self._group, ANY_MOVE)
            if values is not None and state is self._state():
                self._memory.replace(self._group, values)
                await self._memory.confirm(uid, self._group)

        if state.phase is SingletonPhase.STARTING:
            self.is_fetching = True
            is_here = self._memory.is_offered(self._group)
            self._memory.take_back(self._group, may_have_run=False)
            await for_each(() if is_here else state.possible_hosts, fetch_from)
            self._owner = state
            if state is not self._state():
                self.release()

        self._has_task = self.is_fetching = False
        self._on_fetched()

    def release(self) -> None:
        """Offer the value to the next host. Call it after the actor has ended, and before another node may start it."""
        owner, self._owner = self._owner, None
        if owner is None:
            return
        if owner is self._state() and owner.me in owner.members:
            self._memory.offer(self._group, ANY_MOVE)
        else:  # another node may have run the actor since
            self._memory.drop(self._group)

    def review(self) -> None:
        """Delete the offered value if another node hosts the singleton. That node has no `ClusterMemory`."""
        state = self._state()
        if state.host not in (0, state.me) and self._memory.is_offered(self._group):
            self._memory.forget(self._group)

    @property
    def awaits_successor(self) -> bool:
        """Whether the value is here, and another member may still fetch it."""
        return self.is_fetching or (self._memory.is_offered(self._group) and self._state().may_have_successor)
