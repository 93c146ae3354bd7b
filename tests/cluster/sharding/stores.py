"""A store in memory that can fail like a real one."""

from collections.abc import Iterable, Sequence

import trio

from casty_trio._base.refs.entity import hash_of
from casty_trio._stores.records import StateClaim, StateCommit, StoredState
from casty_trio.stores import MemoryStore


class FaultyStore(MemoryStore):
    """A store that survives the nodes of a simulation.

    Attributes:
        failing: how many of the next commits fail.
        delay: seconds that each call takes.
        commits: the number of commits.
    """

    def __init__(self, running: Iterable[str] = ()) -> None:
        super().__init__()
        rows = [("cart/running", entity_id, hash_of(entity_id)) for entity_id in running]
        self._database.connection.executemany("INSERT INTO casty_running VALUES (?, ?, ?)", rows)
        self.failing = 0.0
        self.delay = 0.01
        self.commits = 0

    async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
        await trio.sleep(self.delay)
        return await super().claim(claims)

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        self.commits += 1
        await trio.sleep(self.delay)
        if self.failing:
            self.failing -= 1
            raise OSError("the disk is full")
        return await super().commit(commits)

    def remembered_ids(self) -> set[str]:
        """The ids of the remembered entities."""
        return {entity_id for (entity_id,) in self._database.connection.execute("SELECT id FROM casty_running")}
