"""The invariants of workflows, F1 to F7. They compare what all runs of the trips see with each other and with the store."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from math import inf
from typing import Any, Final

import trio

from casty_trio import AskError
from casty_trio.errors import CircularAskError, HandlerTimeoutError, KeyReusedError, StaleOwnerError
from casty_trio.events import ActorFailed, Event
from casty_trio.testing import Invariant, Life
from tests.sim.method_invariants import decode
from tests.sim.store_server import StoreServer
from tests.sim.tills import PlannedBugError
from tests.sim.trips import ATTEMPTS, CANCELLED, FAILED, INTERRUPTED, Action, Bookings, child_of, flatten, script_of

ENDED: Final = ("completed", "failed", "cancelled")


class Tables:
    """The content of the store.

    Attributes:
        statuses: the status of each trip.
        bookings: the places that each desk has booked, in order.
    """

    def __init__(self, server: StoreServer) -> None:
        self.statuses: dict[str, str] = {}
        self.bookings: dict[str, list[str]] = {}
        self._server = server
        self._revisions: dict[tuple[str, str], int] = {}

    def read(self) -> None:
        rows: list[Any] = self._server.select("SELECT kind, id, revision, state FROM casty_entity WHERE state IS NOT NULL")
        for kind, entity_id, revision, state in rows:
            if self._revisions.get((kind, entity_id)) != revision:
                self._revisions[kind, entity_id] = revision
                if kind == "Trip":
                    self.statuses[entity_id] = decode(state, dict).get("status", "running")
                elif kind == "Desk":
                    self.bookings[entity_id] = decode(state, Bookings).places

    def journal_has(self, trip: str, text: str) -> bool:
        query = f"SELECT 1 FROM casty_event WHERE kind = 'Trip' AND id = '{trip}' AND instr(event, x'{text.encode().hex()}')"
        return bool(self._server.select(query))


class Replays(Invariant):
    """All runs of a trip get the same outcome from an action, also if it is a timeout, a failure or the cancellation.

    Attributes:
        outcomes: the outcome of each place.
        entered_at: the time at which the first run has reached each place.
    """

    name = "F1, F3, F4, F6 a replay takes the same way"

    def __init__(self) -> None:
        self.outcomes: dict[str, str] = {}
        self.entered_at: dict[str, float] = {}
        self._figures = Counter[str]()

    def saw(self, action: Action, outcome: str) -> bool:
        """Returns whether the action had no outcome before."""
        is_new = action.place not in self.outcomes
        if self.outcomes.setdefault(action.place, outcome) != outcome:
            self.fail(f"{action} has got {self.outcomes[action.place]!r}, and then {outcome!r}")
        self._figures[action.kind.split()[-1] if is_new else "replayed actions"] += 1
        return is_new

    def report(self) -> Mapping[str, float]:
        return self._figures


class Steps(Invariant):
    """A result is stored before a run sees it, and then its step never runs again. Each step has one call id of its own.

    Attributes:
        runs: the number of runs of the step at each place.
    """

    name = "F1 a finished step never runs again"

    def __init__(self, tables: Tables) -> None:
        self.runs = Counter[str]()
        self._tables = tables
        self._call_ids: dict[str, str] = {}
        self._places: dict[str, str] = {}

    def began(self, host: str, place: str, call_id: str) -> int:
        if self._tables.journal_has(place.partition(":")[0], f"<{place}, run "):
            self.fail(f"the step {place} runs although its result is stored", host)
        if self._call_ids.setdefault(place, call_id) != call_id or self._places.setdefault(call_id, place) != place:
            self.fail(f"the step {place} has the call id {call_id}, which is new or belongs to another step", host)
        self.runs[place] += 1
        return self.runs[place]

    def saw(self, action: Action, outcome: str) -> None:
        if outcome.startswith("<") and not self._tables.journal_has(action.trip, outcome):
            self.fail(f"a run has got {outcome}, which is not stored")
        if outcome == FAILED and action.kind != "gather" and self.runs[action.place] < ATTEMPTS:
            self.fail(f"{action} has failed after {self.runs[action.place]} runs")

    def report(self) -> Mapping[str, float]:
        return {"repeated steps": self.runs.total() - len(self.runs)}


class Endings(Invariant):
    """Only one start counts. A started trip ends, and its callers get the end that its runs have seen."""

    name = "F2 a started workflow ends"

    def __init__(self, tables: Tables, replays: Replays) -> None:
        self._tables, self._replays = tables, replays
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
                if status != self._expected(trip)[0] or f"{trip}:end" not in self._replays.outcomes:
                    self.fail(f"{trip} is {status}, and its runs have seen {self._expected(trip)}")

    def result_returned(self, host: str, trip: str, status: str, result: list[str] | None = None) -> None:
        if (status, result) != self._expected(trip) or self._ends.get(trip) != status:
            self.fail(f"{trip} is {status} with {result}, and its runs have seen {self._expected(trip)}", host)

    def _expected(self, trip: str) -> tuple[str, list[str] | None]:
        outcomes = [self._replays.outcomes.get(action.place, "") for action in script_of(trip)]
        cleanup = [self._replays.outcomes.get(f"{trip}:{name}") for name in ("refund", "undo", "end")]
        for status in (CANCELLED, FAILED):
            if status in outcomes or status in cleanup:
                return status, None
        return ("completed", outcomes) if all(outcomes) else ("running", None)

    def unfinished(self) -> Iterator[str]:
        return (f"{trip} is {status}" for trip, status in self._tables.statuses.items() if status not in ENDED)

    def report(self) -> Mapping[str, float]:
        return Counter(self._ends.values())


class Calls(Invariant):
    """A desk books each place once, and the caller gets that answer. A parent starts its child and gets its result."""

    name = "F3 calls take effect once"

    def __init__(self, tables: Tables, replays: Replays) -> None:
        self._tables, self._replays = tables, replays

    def booked(self, place: str, answer: str) -> None:
        stored = [
            f"{desk} {number}"
            for desk, places in self._tables.bookings.items()
            for number, each in enumerate(places, 1)
            if each == place
        ]
        if stored != [answer]:
            self.fail(f"the call {place} has got {answer!r}, and the desks have {stored}")

    def saw(self, action: Action, outcome: str) -> None:
        if action.kind in ("call", "jammed call") and outcome != CANCELLED:
            self.booked(action.place, outcome)
        if action.kind == "child" and outcome != CANCELLED:
            result = [self._replays.outcomes.get(each.place) for each in script_of(child_of(action))]
            if outcome != f"True {result}":
                self.fail(f"{action} has got {outcome}, and the child has seen {result}")

    def finish(self) -> None:
        booked = Counter(place for places in self._tables.bookings.values() for place in places)
        calls = {each.place for trip in self._tables.statuses for each in flatten(script_of(trip)) if "call" in each.kind}
        for place, count in booked.items():
            if count > 1 or (place in calls and self._replays.outcomes.get(place, CANCELLED) == CANCELLED):
                self.fail(f"{place} is booked {count} times, and its run has got {self._replays.outcomes.get(place)}")


class Waits(Invariant):
    """Notes arrive once, and none overtakes a note whose ``send`` has returned. No sleep and no timeout ends early."""

    name = "F4 messages arrive once and in order"

    def __init__(self, replays: Replays) -> None:
        self._replays = replays
        self._unread: defaultdict[str, dict[int, float]] = defaultdict(dict)  # the times at which `send` has returned
        self._read: set[tuple[str, int]] = set()

    def sent(self, trip: str, number: int) -> None:
        if (trip, number) not in self._read:
            self._unread[trip][number] = trio.current_time()

    def saw(self, action: Action, outcome: str) -> None:
        unread, entered_at = self._unread[action.trip], self._replays.entered_at[action.place]
        if outcome in ("slept", "timeout") and trio.current_time() < entered_at + action.seconds - 0.01:
            self.fail(f"{action} has begun at {entered_at}, and has already ended")
        if outcome == "timeout" and min(unread.values(), default=inf) < entered_at + action.seconds - 0.01:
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
    """The ``finally`` block of an interrupted run starts no step. If nodes only leave, no step is interrupted."""

    name = "F5 a move changes nothing"

    def __init__(self, cancellations: Cancellations, *, is_planned: bool) -> None:
        self._cancellations, self._is_planned = cancellations, is_planned

    def step_began(self, host: str, place: str) -> None:
        if place.endswith(INTERRUPTED):
            self.fail(f"the step {place} runs", host)

    def saw(self, action: Action, outcome: str) -> None:
        if action.place.endswith(INTERRUPTED):
            self.fail(f"{action} has got {outcome}")

    def step_was_interrupted(self, host: str, place: str) -> None:
        if self._is_planned and place.partition(":")[0] not in self._cancellations.requested:
            self.fail(f"the step {place} is interrupted although no node has failed", host)


class Cancellations(Invariant):
    """Only a requested cancellation is raised, and only once. After `cancel` has returned, no further action succeeds.

    Attributes:
        requested: the trips for which `cancel` was called.
        accepted_at: the time at which it has first returned.
    """

    name = "F6 a cancellation is raised once"

    def __init__(self, replays: Replays, steps: Steps) -> None:
        self.requested: set[str] = set()
        self.accepted_at: dict[str, float] = {}
        self._replays, self._steps = replays, steps

    def saw(self, action: Action, outcome: str) -> None:
        script = list(flatten(script_of(action.trip)))
        is_late = self._replays.entered_at[action.place] > self.accepted_at.get(action.trip, inf)
        if outcome != CANCELLED:
            if is_late and action in script and action.kind not in ("values", "bug", "gather"):
                self.fail(f"{action} has begun after the cancellation, and has got {outcome}")
        elif action.trip not in self.requested:
            self.fail(f"{action} is cancelled without a request")
        elif action not in script and any(self._replays.outcomes.get(each.place) == CANCELLED for each in script):
            self.fail(f"the compensation {action} is cancelled, too")
        elif action.kind == "shielded step" and self._steps.runs[action.place]:
            self.fail(f"{action} has run, and is cancelled")


class Pauses(Invariant):
    """Only a planted mistake pauses a trip, and no actor fails by a mistake of the package."""

    name = "F7 a bug pauses"

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._paused: set[str] = set()

    def paused(self, trip: str, reason: str | None) -> None:
        self._paused.add(trip)
        if not any(action.kind in ("bug", "drift", "jammed call") for action in script_of(trip)):
            self.fail(f"{trip} is paused: {reason}")

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, ActorFailed):
            is_expected = isinstance(event.failure, PlannedBugError | AskError | HandlerTimeoutError | StaleOwnerError)
            if not is_expected or isinstance(event.failure, KeyReusedError | CircularAskError):
                self.fail(f"{event.ref.path} has failed: {event.failure!r}", life.node)

    def report(self) -> Mapping[str, float]:
        return {"paused": len(self._paused)}
