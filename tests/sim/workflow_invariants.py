"""The invariants of workflows, F1 to F11. They compare what the trips have seen with each other and with the store."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Any, Final

import msgspec
import trio

from casty_trio._workflows.worker.run.phase_transitions import CRASHED
from casty_trio.errors import AskError, CircularAskError, HandlerTimeoutError, KeyReusedError, StaleOwnerError
from casty_trio.events import ActorFailed, Event
from casty_trio.testing._simulation import WALL_TIME_AT_START
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.sim.method_invariants import decode
from tests.sim.store_server import StoreServer
from tests.sim.tills import PlannedBugError
from tests.sim.trips import (
    ATTEMPTS,
    CANCELLED,
    EXPIRED,
    FAILED,
    PAUSING,
    Bookings,
    Observation,
    actions_of,
    count_of,
    flatten,
    root_of,
    script_of,
    started_by,
    starter_of,
    trip_of,
)

ENDED: Final = ("completed", "failed", "cancelled")

ROUNDING: Final = 0.001
"""Seconds by which two times may differ, because ``ctx.now()`` rounds."""


def wall_time() -> float:
    """The time on all hosts. The plans do not change their clocks."""
    return WALL_TIME_AT_START + trio.current_time()


class Tables:
    """The content of the store.

    Attributes:
        statuses: the status of each trip.
        entries: the length of its journal.
        owners: the uids of all nodes that have worked on it.
        bookings: the places that each desk has booked, in order.
    """

    def __init__(self, server: StoreServer) -> None:
        self.statuses: dict[str, str] = {}
        self.entries: dict[str, int] = {}
        self.owners = defaultdict[str, set[int]](set)
        self.bookings: dict[str, list[str]] = {}
        self._server = server

    def read(self) -> None:
        trips: list[Any] = self._server.select("SELECT id, status, entries FROM casty_run")
        desks: list[Any] = self._server.select(
            "SELECT id, state FROM casty_entity WHERE kind = 'Desk' AND state IS NOT NULL"
        )
        self.statuses = {trip: status for trip, status, _ in trips}
        self.entries = {trip: entries for trip, _, entries in trips}
        self.bookings = {desk: decode(state, Bookings).places for desk, state in desks}
        busy: list[Any] = self._server.select("SELECT id, owner FROM casty_run WHERE stage = 'held' AND is_busy")
        for trip, owner in busy:
            self.owners[trip].add(owner)

    def has_run(self, trip: str) -> bool:
        """Whether the journal has more than the start."""
        return self.entries[trip] > 1

    def has_operation(self, place: str) -> bool:
        """Whether the journal has an operation with this place among its arguments."""
        return self._journal_has(trip_of(place), msgspec.msgpack.encode(place))

    def has_result(self, place: str, start: str) -> bool:
        return self._journal_has(trip_of(place), start.encode())

    def _journal_has(self, trip: str, part: bytes) -> bool:
        run = f"SELECT number FROM casty_run WHERE kind = 'Trip' AND id = '{trip}'"
        query = f"SELECT 1 FROM casty_journal WHERE run = ({run}) AND instr(entries, x'{part.hex()}')"
        return bool(self._server.select(query))


class Replays(Invariant):
    """All runs of a trip that start a step have seen the same outcomes, in the same order and at the same times.

    Attributes:
        outcomes: the confirmed outcome of each place.
    """

    name = "F4, F8 a replay takes the same way"

    def __init__(self) -> None:
        self.outcomes: dict[str, str] = {}
        self._confirmed: defaultdict[str, list[Observation]] = defaultdict(list)
        self._figures = Counter[str]()

    def confirm(self, host: str, trip: str, observations: Sequence[Observation]) -> Sequence[Observation]:
        """Returns the observations that are new."""
        confirmed = self._confirmed[trip]
        for earlier, current in zip(confirmed, observations, strict=False):
            if earlier != current:
                self.fail(f"one run has seen {earlier}, and another one {current}", host)
            self._figures["replayed actions"] += earlier is not current
        new = observations[len(confirmed) :]
        confirmed[: len(observations)] = observations  # so each replayed action counts once
        for action, outcome, _, _ in new:
            self.outcomes[action.place] = outcome
            self._figures[f"{'cancelled ' * (outcome == CANCELLED)}{action.kind.split()[-1]}"] += 1
            self._figures["compensating actions"] += action.is_clean_up
        return new

    def report(self) -> Mapping[str, float]:
        return self._figures


class Steps(Invariant):
    """A step starts after its commit, and never after its result is stored. Each step has one call id of its own.

    Attributes:
        runs: the number of runs of the step at each place.
    """

    name = "F1 a finished step never runs again"

    def __init__(self, tables: Tables) -> None:
        self.runs = Counter[str]()
        self._tables = tables
        self._call_ids: dict[str, str] = {}
        self._places: dict[str, str] = {}

    def started(self, host: str, place: str, call_id: str) -> int:
        if not self._tables.has_operation(place):
            self.fail(f"the step {place} starts before its commit", host)
        if self._tables.has_result(place, f"<{place}, run "):
            self.fail(f"the step {place} runs although its result is stored", host)
        if self._call_ids.setdefault(place, call_id) != call_id or self._places.setdefault(call_id, place) != place:
            self.fail(f"the step {place} has the call id {call_id}, which is new or belongs to another step", host)
        self.runs[place] += 1
        return self.runs[place]

    def saw(self, seen: Observation) -> None:
        action, outcome = seen.action, seen.outcome
        is_result = "step" in action.kind and outcome not in (CANCELLED, FAILED)
        if is_result and not (outcome.startswith(f"<{action.place},") and self._tables.has_result(action.place, outcome)):
            self.fail(f"{action} has got {outcome}, which is not its stored result")

    def report(self) -> Mapping[str, float]:
        return {"repeated steps": self.runs.total() - len(self.runs)}


class Cancellations(Invariant):
    """Only `cancel` or a scope cancels an action, and only ``force=True`` a compensation. No cancellation gets lost.

    Attributes:
        requests: the number of calls of `cancel` for each trip.
        requested_at: the time of the first call.
        accepted_at: the time at which it has first returned.
        forced: the trips for which it was called with ``force=True``.
        earlier_notes: the notes of each trip whose ``send`` has begun before that time, so that it may still receive them.
    """

    name = "F5, F6 only a cancellation starts the clean-up, which then finishes"

    def __init__(self, replays: Replays, steps: Steps) -> None:
        self.requests = Counter[str]()
        self.requested_at: dict[str, float] = {}
        self.accepted_at: dict[str, float] = {}
        self.forced: set[str] = set()
        self.earlier_notes = defaultdict[str, set[str]](set)
        self._replays, self._steps = replays, steps
        self._beyond_cancellation: set[str] = set()  # the places of actions that a cancellation may not reach

    def sending(self, trip: str, number: int) -> None:
        if trip not in self.accepted_at:
            self.earlier_notes[trip].add(f"note {number}")

    def is_interrupted(self, trip: str) -> bool:
        """Whether the clean-up of a trip may be cancelled."""
        return root_of(trip) in self.forced

    def may_cancel(self, place: str) -> bool:
        trip = trip_of(place)
        action = actions_of(trip).get(place, script_of(trip))
        is_requested = self.requests[root_of(trip)] > 0 or script_of(trip).is_in_scope
        return action.is_in_scope or self.is_interrupted(trip) or (is_requested and not action.is_clean_up)

    def saw(self, seen: Observation) -> None:
        action, outcome = seen.action, seen.outcome
        waits = not (action.branches or action.kind in ("values", "bug", "mistake"))
        if outcome != CANCELLED:
            self._excuse_replaced_cancellation(seen)
            is_allowed = action.is_clean_up or outcome in self.earlier_notes[action.trip]
            is_allowed = is_allowed or action.place in self._beyond_cancellation
            if waits and not is_allowed and seen.started > self.accepted_at.get(action.trip, inf) + ROUNDING:
                self.fail(f"{action} has started after the cancellation, and has got {outcome}")
        elif not self.may_cancel(action.place):
            self.fail(f"{action} is cancelled after {self.requests[root_of(action.trip)]} requests")
        elif action.kind == "shielded step" and self._steps.runs[action.place] and not self.is_interrupted(action.trip):
            self.fail(f"{action} has run, and is cancelled")
        if action.kind == "saga":
            declared = [each.place for each in action.branches[1]]
            done = [place for place in self._replays.outcomes if place in declared]
            if done != (declared if outcome in (CANCELLED, FAILED) else []):
                self.fail(f"{action} has got {outcome}, and has run the compensations {done} of {declared}")

    def _excuse_replaced_cancellation(self, seen: Observation) -> None:
        """A known limit: `asyncio.TaskGroup` cancels only once, so its task continues if an error replaces that."""
        action = seen.action
        if action.kind != "failing group" or seen.ended < self.requested_at.get(action.trip, inf) - ROUNDING:
            return
        groups = (each for each in actions_of(action.trip).values() if each.kind == "asyncio group")
        for task in (branch for group in groups for branch in group.branches if action in branch):
            self._beyond_cancellation.update(later.place for later in flatten(task[task.index(action) + 1 :]))


class Endings(Invariant):
    """Only one start counts. A started trip ends, and its callers get the end that its runs have seen."""

    name = "F2 a started workflow ends"

    def __init__(self, tables: Tables, replays: Replays, cancellations: Cancellations) -> None:
        self._tables, self._replays, self._cancellations = tables, replays, cancellations
        self._inputs: dict[str, str] = {}
        self._ends: dict[str, str] = {}

    def has_input(self, host: str, trip: str, by: str) -> None:
        if self._inputs.setdefault(trip, by) != by:
            self.fail(f"{trip} was started by {self._inputs[trip]}, and by {by}", host)

    def start_returned(self, host: str, trip: str, by: str, *, is_first: bool) -> None:
        if trip not in self._tables.statuses:
            self.fail(f"the start of {trip} has returned before it is stored", host)
        if is_first:
            self.has_input(host, trip, by)
        elif self._inputs.get(trip) == by:
            self.fail(f"{by} has started {trip}, and got False", host)

    def on_store_changed(self) -> None:
        for trip, status in self._tables.statuses.items():
            if self._ends.get(trip, status) != status:
                self.fail(f"{trip} was {self._ends[trip]}, and is {status}")
            if status in ENDED and trip not in self._ends:
                self._ends[trip] = status
                if not self._may_end(trip, status):
                    self.fail(f"{trip} is {status}, and its runs have seen {self._replays.outcomes.get(f'{trip}:')}")

    def _may_end(self, trip: str, status: str) -> bool:
        outcome = self._replays.outcomes.get(f"{trip}:")
        if status == CANCELLED:
            is_unstarted = not self._tables.has_run(trip) and self._cancellations.may_cancel(f"{trip}:")
            return outcome == CANCELLED or is_unstarted or self._cancellations.is_interrupted(trip)
        return outcome == FAILED if status == FAILED else outcome not in (None, CANCELLED, FAILED)

    def result_returned(self, host: str, trip: str, status: str, result: str | None = None) -> None:
        expected = self._ends.get(trip), self._replays.outcomes.get(f"{trip}:") if status == "completed" else None
        if (status, result) != expected:
            self.fail(f"the caller of {trip} has got {(status, result)}, and not {expected}", host)

    def unfinished(self) -> Iterator[str]:
        return (f"{trip} is {status}" for trip, status in self._tables.statuses.items() if status not in ENDED)

    def report(self) -> Mapping[str, float]:
        return Counter(self._ends.values())


class Calls(Invariant):
    """A desk books each place once and after the caller's commit. The caller gets that reply, also if it is cancelled."""

    name = "F3 calls take effect once"

    def __init__(self, tables: Tables, replays: Replays, cancellations: Cancellations) -> None:
        self._tables, self._replays, self._cancellations = tables, replays, cancellations

    def called(self, place: str) -> None:
        if not self._tables.has_operation(place):
            self.fail(f"the call {place} arrives before its commit")

    def booked(self, place: str, reply: str) -> None:
        stored = [
            f"{desk} {number}"
            for desk, places in self._tables.bookings.items()
            for number, each in enumerate(places, 1)
            if each == place
        ]
        if stored != [reply]:
            self.fail(f"the call {place} has got {reply!r}, and the desks have {stored}")

    def saw(self, seen: Observation) -> None:
        if seen.action.kind in ("call", "jammed call") and seen.outcome != CANCELLED:
            self.booked(seen.action.place, seen.outcome)

    def finish(self) -> None:
        for place, count in Counter(place for places in self._tables.bookings.values() for place in places).items():
            trip, outcome = trip_of(place), self._replays.outcomes.get(place)
            has_to_know = "call" in actions_of(trip)[place].kind and not self._cancellations.is_interrupted(trip)
            if count > 1 or (has_to_know and outcome == CANCELLED):
                self.fail(f"{place} is booked {count} times, and its run has got {outcome}")


class Waits(Invariant):
    """Notes arrive once, and none overtakes a note whose ``send`` has returned. No sleep and no timeout ends early."""

    name = "F4 messages arrive once and in order"

    def __init__(self) -> None:
        self._unread: defaultdict[str, dict[int, float]] = defaultdict(dict)  # the times at which `send` has returned
        self._read: set[tuple[str, int]] = set()

    def sent(self, trip: str, number: int) -> None:
        if (trip, number) not in self._read:
            self._unread[trip][number] = wall_time()

    def saw(self, seen: Observation) -> None:
        action, outcome = seen.action, seen.outcome
        unread, deadline = self._unread[action.trip], seen.started + action.seconds - ROUNDING
        if not seen.started <= seen.ended <= wall_time() + ROUNDING:
            self.fail(f"the times of {seen} are wrong at {wall_time()}")
        if outcome == EXPIRED and seen.ended < deadline:
            self.fail(f"{action} has ended after {seen.ended - seen.started} of {action.seconds} seconds")
        if action.kind == "receive" and outcome == EXPIRED and min(unread.values(), default=inf) < deadline:
            self.fail(f"{action} has timed out although these notes were stored: {unread}")
        if outcome.startswith("note"):
            number = int(outcome.split()[1])
            if (action.trip, number) in self._read or min(unread, default=inf) < number:
                self.fail(f"{action} has got {outcome} again, or before one of {unread}")
            self._read.add((action.trip, number))
            unread.pop(number, None)

    def report(self) -> Mapping[str, float]:
        return {"received notes": len(self._read)}


class Moves(Invariant):
    """If nodes only leave, no step is interrupted."""

    name = "F5 a move changes nothing"

    def __init__(self, cancellations: Cancellations, *, is_planned: bool) -> None:
        self._cancellations, self._is_planned = cancellations, is_planned

    def step_was_interrupted(self, host: str, place: str) -> None:
        if self._is_planned and not self._cancellations.may_cancel(place):
            self.fail(f"the step {place} is interrupted although no node has failed", host)


class Children(Invariant):
    """A child has ended when its parent continues or ends, unless that is forced. The parent gets its result."""

    name = "F10 no child outlives its parent"

    def __init__(self, tables: Tables, replays: Replays, cancellations: Cancellations) -> None:
        self._tables, self._replays, self._cancellations = tables, replays, cancellations

    def on_store_changed(self) -> None:
        statuses = self._tables.statuses
        for trip, status in statuses.items():
            if status not in ENDED and root_of(trip) not in (trip, *self._cancellations.forced):
                action = starter_of(trip)
                if statuses[action.trip] in ENDED or action.place in self._replays.outcomes:
                    self.fail(f"{trip} is {status}, and its parent no longer waits for it")

    def saw(self, seen: Observation) -> None:
        action, outcome = seen.action, seen.outcome
        if action.kind == "child":
            self.on_store_changed()
        if action.kind in ("child", "successor") and outcome != CANCELLED:
            other = started_by(action)
            ending = self._tables.statuses.get(other), self._replays.outcomes.get(f"{other}:")
            if ending != ("completed", outcome):
                self.fail(f"{action} has got {outcome}, and {other} is {ending}")


class Pauses(Invariant):
    """Only its own mistake or four lost nodes pause a trip. A failing step ends it only on request. No other actor fails."""

    name = "F7, F9, F11 a bug pauses its workflow"

    def __init__(self, tables: Tables, steps: Steps) -> None:
        self._tables = tables
        self._steps = steps
        self._paused: set[str] = set()

    def paused(self, trip: str, reason: str | None) -> None:
        self._paused.add(trip)
        lost_nodes = self._tables.owners[trip] - {life.runtime.uid for life in self.observer.living()}
        if CRASHED.reason in (reason or "") and len(lost_nodes) >= 4:
            return
        has_failing_step = any(runs >= ATTEMPTS and trip_of(place) == trip for place, runs in self._steps.runs.items())
        if not (count_of(trip, *PAUSING) or (has_failing_step and "attempts" in (reason or ""))):
            self.fail(f"{trip} is paused: {reason}")

    def saw(self, seen: Observation) -> None:
        action, runs = seen.action, self._steps.runs[seen.action.place]
        if seen.outcome == FAILED and action.kind != "saga" and (action.kind != "broken step" or runs < ATTEMPTS):
            self.fail(f"{action} has failed after {runs} runs")

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, ActorFailed):
            is_expected = isinstance(event.failure, PlannedBugError | AskError | HandlerTimeoutError | StaleOwnerError)
            if not is_expected or isinstance(event.failure, KeyReusedError | CircularAskError):
                self.fail(f"{event.ref.path} has failed: {event.failure!r}", life.node)

    def report(self) -> Mapping[str, float]:
        return {"paused": len(self._paused)}
