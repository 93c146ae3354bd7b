"""Load and invariant for V3: a read from a majority returns no value that a confirmed write has replaced.

All nodes write and read the same value for some seconds, and then the next one, of another kind. Meanwhile their clocks are
set wrong and single links stall, and a node that has missed a write makes the next one. The check is that of a regular
register (Lamport, "On Interprocess Communication", 1986). It uses the true times of the calls, which no node knows.
"""

import random
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any, Final

import trio
from trio.lowlevel import ParkingLot

from casty_trio import ClusteredActorSystem
from casty_trio._base.interfaces.shared_data import Level, SharedData
from casty_trio.errors import NotEnoughNodesError
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.observer import Invariant, Life

if TYPE_CHECKING:
    from tests.helpers.fault_plans.runner import Bench

KINDS: Final = ("register", "flag", "set", "map", "counter")
TURN: Final = 4.0
"""Seconds for which the nodes use one value."""

GAP: Final = 0.001
"""Seconds between a write and the calls that follow it. At the same virtual time, they would count as concurrent."""

TIMEOUT: Final = 3.0
MAX_WRITES: Final = 48
"""The number of writes to one value. Each addition to a counter has a bit of its own."""


@dataclass
class Write:
    """A call that writes a number, or None to remove it. A call that no majority has confirmed never ends."""

    life: Life
    number: int | None
    started: float
    ended: float = inf


class MajorityReads(Invariant):
    """Checks each read against the writes of its value.

    Parameters:
        living: returns the running members. The writes of others may have been lost with a crashed majority.
    """

    name = "V3 majority reads of all kinds"

    def __init__(self, living: Callable[[], list[Life]]) -> None:
        self.writes = defaultdict[str, list[Write]](list)  # by the name of the value
        self.idle = defaultdict[str, ParkingLot](ParkingLot)  # each node waits here for its next call
        self._living = living
        self._reads = dict.fromkeys(KINDS, 0)

    def check(self, life: Life, kind: str, name: str, started: float, found: Any) -> None:
        """Check the result of a read that has started at some time."""
        self._reads[kind] += 1
        living, writes = self._living(), self.writes[name]
        confirmed = [write for write in writes if write.ended < started and write.life in living]
        if kind == "counter":
            is_right = _is_possible_sum(found, writes, confirmed)
        else:
            latest = max((write.started for write in confirmed), default=-inf)
            numbers = [write.number for write in writes if write not in confirmed or write.ended >= latest]
            numbers += [] if confirmed else [None]
            is_right = found in (numbers if kind in ("register", "map") else [each is not None for each in numbers])
        if not is_right:
            self.fail(f"a read of {name} that started at {started:.3f} has returned {found} after {writes}", life.node)

    def report(self) -> Mapping[str, float]:
        return {f"{kind} reads": count for kind, count in self._reads.items()}


def _is_possible_sum(found: int, writes: list[Write], confirmed: list[Write]) -> bool:
    """Whether a counter contains the confirmed additions, and none that a confirmed deletion has removed."""
    deletions = [write for write in writes if write.number is None]
    for write in confirmed:
        if write.number is None:
            continue
        is_kept = all(each in confirmed and each.ended < write.started for each in deletions)
        # An addition during a deletion brings back the earlier ones of its node.
        own = [each for each in writes if each.life == write.life and each.number is not None]
        is_deleted = any(
            write.ended < deletion.started
            and all(each.ended < deletion.started or (deletion.ended < each.started and each.ended < inf) for each in own)
            for deletion in deletions
            if deletion in confirmed
        )
        if is_deleted if found >> write.number & 1 else is_kept:
            return False
    return True


async def _write(data: SharedData, kind: str, name: str, number: int | None, level: Level) -> None:
    how: dict[str, Any] = {"write": level, "timeout": TIMEOUT}
    match kind, number:
        case "flag", _:
            await data.flag(name).switch(number is not None, **how)
        case "set", None:
            await data.set(name, str).remove("item", **how)
        case "set", _:
            await data.set(name, str).add("item", **how)
        case "map", None:
            await data.map(name).remove("field", **how)
        case "map", _:
            await data.map(name).register("field", int).set(number, **how)
        case "register", None:
            await data.register(name, int).delete(**how)
        case "register", _:
            await data.register(name, int).set(number, **how)
        case _, int():
            await data.counter(name).add(1 << number, **how)
        case _:
            await data.counter(name).delete(**how)


async def _read(data: SharedData, kind: str, name: str) -> Any:
    match kind:
        case "flag":
            return await data.flag(name).read(timeout=TIMEOUT)
        case "set":
            return "item" in await data.set(name, str).read(timeout=TIMEOUT)
        case "map":
            return (await data.map(name).read(timeout=TIMEOUT)).get("field")
        case "register":
            return await data.register(name, int).read(timeout=TIMEOUT)
        case _:
            return await data.counter(name).read(timeout=TIMEOUT)


def _stall_links(bench: Bench, node: str, writes: list[Write], rng: random.Random) -> list[str]:
    """Keep the next write of a node from a minority, and return that. It starts with the node that has last set the value.

    The stalls are too short for the failure detector.
    """
    last_writers = [write.life.node for write in reversed(writes) if write.number is not None]
    others = [name for name in dict.fromkeys([*last_writers, *rng.sample(bench.names, len(bench.names))]) if name != node]
    minority = others[: len(others) // 2]
    for other in minority:
        bench.inject(faults.OneWay(trio.current_time(), node, other, seconds=rng.uniform(0.2, 0.8)))
    return minority


async def write_and_read(
    bench: Bench, system: ClusteredActorSystem, life: Life, reads: MajorityReads, rng: random.Random
) -> None:
    """Use the value of each turn, until the faults are healed."""
    bench.inject(faults.Skew(trio.current_time(), life.node, jump=rng.uniform(-60, 60), seconds=0.0))
    while True:
        with trio.move_on_after(rng.expovariate(4 / bench.plan.nodes)) as pause:
            await reads.idle[life.node].park()
        has_missed_write = not pause.cancelled_caught

        started, cluster = trio.current_time(), system.cluster_state.cluster
        if started >= bench.observer.healed_at:
            return
        turn = int(started / TURN)
        kind = KINDS[turn % len(KINDS)]
        name = f"{kind} {turn} of {cluster}"
        writes = reads.writes[name]
        try:
            if (has_missed_write or rng.random() < 0.8) and len(writes) < MAX_WRITES:
                # A woken node wakes no further one, or the load would have no pauses. It removes only what has been set.
                minority = [] if has_missed_write else _stall_links(bench, life.node, writes, rng)
                has_missed_removal = has_missed_write and bool(writes) and writes[-1].number is None
                write = Write(life, len(writes) if has_missed_removal or rng.random() < 0.7 else None, started)
                level: Level = "local" if not has_missed_write and rng.random() < 0.1 else "majority"
                writes.append(write)
                await _write(system.data, kind, name, write.number, level)
                if level == "majority" and system.cluster_state.cluster == cluster:
                    write.ended = trio.current_time()

                await trio.sleep(GAP)
                if minority:
                    reads.idle[minority[0]].unpark()

            started = trio.current_time()
            found = await _read(system.data, kind, name)
            if system.cluster_state.cluster == cluster:
                reads.check(life, kind, name, started, found)
        except NotEnoughNodesError as error:
            bench.observer.note(life.node, error)
