"""The invariants about kept values in a `ClusterMemory`: none is stale, exists twice, or is lost in silence.

Each number is added only once, so the first number of a value identifies it through all its changes and moves.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, NamedTuple, override

import trio

from casty_trio.events import ClusterState, Event, MemberDowned, MemberRemoved, MemberStatus
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.internals import kept_in_memory, services_of
from tests.sim.memberships import system_of
from tests.sim.options.actor_type import ActorType
from tests.sim.options.kept_invariants import KeptValues, decode_diary
from tests.sim.options.message_invariants import OnlyDrawnLosses
from tests.sim.options.state_invariants import Numbers, starts_with
from tests.sim.store_server import StoreServer

LOSS: Final = re.compile(r"(?:(node-\d+) has crashed.*)?(?:loses|lost) kept values")
"""Matches the warnings about a loss. The group is the node that had the values, unless that node logs the loss itself."""


@dataclass(frozen=True)
class Warned:
    """A warning of ``life`` that the kept values on ``node`` are lost."""

    at: float
    life: Life = field(repr=False)
    node: str
    text: str


class TablesOf(NamedTuple):
    """Reads the tables of some nodes, as `StoreServer` reads the database."""

    lives: Callable[[], tuple[Life, ...]]

    def select(self, query: str) -> list[Any]:
        memories: list[Any] = [services_of(system_of(life)).memory for life in self.lives()]
        return [row for memory in memories for row in memory._tables._connection.execute(query)]


class Memories(Invariant):
    """Reports each change of the nodes' tables, and collects the warnings about losses. It checks nothing.

    Parameters:
        on_changed: called with a node whose tables have changed.
        on_warning: called with the message of each warning.

    Attributes:
        warnings: those of all types, in order.
        missed_uids: the members whose failure another member has noticed, which has known them before.
    """

    def __init__(self, on_changed: Callable[[Life], None], on_warning: Callable[[str], None]) -> None:
        self._report_change = on_changed
        self._report_warning = on_warning
        self.warnings: list[Warned] = []
        self.missed_uids: set[int] = set()
        self._have_met: set[tuple[int, int]] = set()

    def watch(self, life: Life) -> None:
        memory: Any = services_of(system_of(life)).memory
        tables, log = memory._tables, memory._cluster.node.cluster_log
        run, add, warning = tables._run, tables.add, log.warning

        async def watched_run(work: Any) -> Any:
            changes = tables._connection.total_changes
            result = await run(work)
            if tables._connection.total_changes != changes:
                self._on_changed(life)
            return result

        def watched_add(*arguments: Any) -> None:
            add(*arguments)
            self._on_changed(life)

        def watched_warning(text: str, *values: object, **keywords: Any) -> None:
            self._on_warning(life, text % values if values else text)
            warning(text, *values, **keywords)

        tables._run, tables.add, log.warning = watched_run, watched_add, watched_warning

    def _on_changed(self, life: Life) -> None:
        if life.until == inf:  # a crashed program still runs while it unwinds
            self._report_change(life)

    def _on_warning(self, life: Life, text: str) -> None:
        if life.until == inf and (match := LOSS.search(text)):
            self.warnings.append(Warned(trio.current_time(), life, match[1] or life.node, text))
            self._report_warning(text)

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, ClusterState):
            self._have_met |= {(life.runtime.uid, each.uid) for each in event.members if each.status < MemberStatus.EXITING}

        if not isinstance(event, MemberDowned | MemberRemoved) or (life.runtime.uid, event.member.uid) not in self._have_met:
            return
        if system_of(life).self_node.status < MemberStatus.EXITING:
            self.missed_uids.add(event.member.uid)


@dataclass(frozen=True)
class Stay:
    """A value has been on the member ``uid`` since a time."""

    node: str
    life: Life = field(repr=False)
    uid: int
    since: float

    def is_named_by(self, warning: Warned) -> bool:
        """Whether a warning may be about this stay. What a later process of the node drops is another loss."""
        is_other_drop = warning.life is not self.life and "has crashed" not in warning.text
        return warning.node == self.node and warning.at >= self.since and not is_other_drop


@dataclass
class Value:
    """The history of one value.

    Attributes:
        stays: the members that have had it, in order.
        saved: its numbers at the last save.
        used_at: when a method has last started with it, or has changed it.
        missed_in: the cluster in which a method has found another value in its place; None until then.
        missed_with: the uids of the members of that cluster at that time.
    """

    entity_id: str
    stays: list[Stay] = field(default_factory=list)
    saved: Numbers = ()
    used_at: float = -inf
    missed_in: int | None = None
    missed_with: frozenset[int] = frozenset()

    def on_seen(self, life: Life) -> None:
        if not self.stays or self.stays[-1].uid != life.runtime.uid:
            self.stays.append(Stay(life.node, life, life.runtime.uid, trio.current_time()))


class ValuesInMemory(KeptValues):
    """`KeptValues` for a `ClusterMemory`. A value is on at most one node, and there it is whole, or it is gone for good.

    Without faults, it is lost only if all its hosts leave. A warning names the type and the node of each lost value,
    unless that node has crashed, and no member was left to notice that.
    """

    name = "D17, D18 kept values in memory"

    def __init__(
        self, actor_type: ActorType, server: StoreServer, memories: Memories, losses: OnlyDrawnLosses, *, has_faults: bool
    ) -> None:
        super().__init__(actor_type, server, has_faults=has_faults)
        self._memories = memories
        self._losses = losses
        self._has_faults = has_faults
        self._values: dict[int, Value] = {}  # by their first numbers
        self._current: dict[str, int] = {}  # by id, the first number of the value that the next method should find
        self._lost: list[Value] = []
        self._rest_ended_at = inf  # after that, all nodes stop

    # --- The tables ---------------------------------------------------------------------------------------------------

    @override
    def poll(self) -> None:
        """Also called after each change of the tables."""
        self._stored.clear()
        holders: dict[int, Life] = {}
        for life in self.observer.living():
            for entity_id, numbers in self._saved_on(life).items():
                if (other := holders.setdefault(numbers[0], life)) is not life:
                    self.fail(f"{self._type.name} {entity_id} has its value here, and on {other.node}", life.node)
                self._on_row(life, entity_id, numbers)

    def _saved_on(self, life: Life) -> dict[str, Numbers]:
        rows = kept_in_memory(system_of(life)).items()
        states = {key if kind else "": state for (kind, key), state in rows if (kind or key) == self._type.name}
        return {entity_id: numbers for entity_id, state in states.items() if (numbers := decode_diary(state).numbers)}

    def _on_row(self, life: Life, entity_id: str, numbers: Numbers) -> None:
        value = self._values[numbers[0]]
        if not starts_with(numbers, value.saved):
            self.fail(f"{self._type.name} {entity_id} has overwritten {value.saved} with {numbers}", life.node)
        self._type.count_effect("kept", "save_every", when=numbers != value.saved)
        self._type.count_effect("cluster_memory", when=value.stays[-1].life is not life)

        value.saved = self._stored[entity_id] = numbers
        value.on_seen(life)

    # --- The actors ---------------------------------------------------------------------------------------------------

    @override
    def on_method_start(self, life: Life, entity_id: str, numbers: Numbers) -> None:
        if life.until < inf:
            return

        if numbers:
            value = self._values[numbers[0]]
            if not starts_with(numbers, value.saved) or not self._may_use(life, value):
                self.fail(f"{self._type.name} {entity_id} finds the stale value {numbers}: {value}", life.node)
            if value.missed_in is not None:
                return
            value.used_at = trio.current_time()

        if entity_id in self._current and numbers[:1] != (self._current[entity_id],):
            self._on_missed(life, self._values[self._current.pop(entity_id)])
        super().on_method_start(life, entity_id, numbers)

    def _may_use(self, life: Life, value: Value) -> bool:
        """A value that a method has missed never comes back. But the other side of a split has it until it notices that."""
        is_other_side = system_of(life).cluster_state.cluster != value.missed_in or life.runtime.uid not in value.missed_with
        was_there = value.stays[-1].uid == life.runtime.uid
        return value.missed_in is None or (self._has_faults and is_other_side and was_there)

    def _on_missed(self, life: Life, value: Value) -> None:
        system, entity_id = system_of(life), value.entity_id
        value.missed_in = system.cluster_state.cluster
        value.missed_with = frozenset(each.uid for each in system.members if each.status < MemberStatus.DOWN)

        last = self._in_memory.pop(entity_id, ())

        # A failure or a timeout in the middle of a method takes the value back to its last save, with its time of use.
        if entity_id in self._cut_ids or self._type.options.slow_handlers:
            last = value.saved
        if last and self._may_have_expired(last):
            self._type.count_effect("expire_after")
        elif last:
            self._lost.append(value)
            if not (self._has_faults or self._losses.has_lacked_host(entity_id, since=value.used_at)):
                self.fail(f"{self._type.name} {entity_id} has lost {last} in a planned change", life.node)

    @override
    def _check_complete(self, entity_id: str, numbers: Numbers) -> None:
        """A fault loses a whole value or nothing. Only a handler that outlasts a move can lose the last changes."""
        last = self._in_memory[entity_id]
        if numbers != last and numbers[:1] == last[:1] and not self._type.options.slow_handlers:
            self.fail(f"{self._type.name} {entity_id} had {last}, and now has {numbers}")

    @override
    def on_added(self, life: Life, entity_id: str, numbers: Numbers) -> None:
        value = self._values.setdefault(numbers[0], Value(entity_id))
        value.on_seen(life)
        value.used_at = trio.current_time()
        self._added_at[numbers[-1]] = value.used_at
        if value.missed_in is None and life.until == inf:
            self._current[entity_id] = numbers[0]
            super().on_added(life, entity_id, numbers)

    @override
    def on_saved(self, life: Life, entity_id: str, numbers: Numbers) -> None:
        saved = self._values[numbers[0]].saved
        if life.until == inf and not starts_with(saved, numbers):
            self.fail(f"{self._type.name} {entity_id} has saved {numbers}, but its node has {saved}", life.node)

    # --- The log ------------------------------------------------------------------------------------------------------

    @override
    async def at_rest(self) -> None:
        await super().at_rest()
        self._rest_ended_at = trio.current_time()

    @override
    def finish(self) -> None:
        """The stop of all nodes at the end of the run has lost the remaining values. Its warnings report no earlier loss."""
        for value in self._lost:
            self._check_logged(value, until=self._rest_ended_at)

        if self._type.options.expire_after == inf:
            for value in map(self._values.__getitem__, self._current.values()):
                if value.saved:
                    self._check_logged(value, until=inf)

    def _check_logged(self, value: Value, until: float) -> None:
        warnings = [each for each in self._memories.warnings if repr(self._type.name) in each.text and each.at <= until]
        last = value.stays[-1]

        # If a node fails in a move, the others may still take the previous node for the owner.
        if any(stay.is_named_by(each) for each in warnings for stay in value.stays[-2:]):
            self._type.figures["values in memory: lost, with a warning"] += 1
        elif last.life.crashed and last.uid not in self._memories.missed_uids:
            self._type.figures["values in memory: lost in a crash that no member has outlived"] += 1
        else:
            self.fail(f"no warning reports the loss of {self._type.name} {value}: {self._memories.warnings}")
