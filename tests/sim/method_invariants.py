"""The invariants of entities with methods, E1 to E5. They compare what programs see with each commit of the store."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from casty_trio.errors import AskError, CircularAskError, HandlerTimeoutError, KeyReusedError, StaleOwnerError
from casty_trio.events import ActorFailed, Event
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.sim.store_server import StoreServer
from tests.sim.tills import TILLS, Book, Line, PlannedBugError, ending_of, events_of, is_sold_out, messages_of, number_of


def decode(row: bytes, cls: type[Any]) -> Any:
    return msgspec.msgpack.decode(msgspec.msgpack.decode(row, type=tuple[str, int, msgspec.Raw])[2], type=cls)


class Version(NamedTuple):
    """A stored state; None before the first change and after a deletion. ``since`` is the number of its commit."""

    since: int
    state: Book | None


class Ledger(Invariant):
    """Reads each commit. It must contain the state, the events, the tells and the timers of whole methods that return.

    Attributes:
        commits: the number of calls that have changed the store; the clock of the invariants.
        versions: all stored states, by type and id.
        results: the result of the method that has stored a label, by type and label.
        events: all events that a till has ever stored, with their numbers.
        deleted_until: for each till, 0 and the number of the last event before each deletion.
        stored_twice: called with the type and the label of a change that the store has had before.
    """

    name = "E1 a method is a transaction"

    def __init__(self, server: StoreServer) -> None:
        self.commits = 0
        self.versions: defaultdict[tuple[str, str], list[Version]] = defaultdict(lambda: [Version(0, None)])
        self.results: dict[tuple[str, str], int] = {}
        self.events: dict[str, list[tuple[int, Line]]] = {till: [] for till in TILLS}
        self.deleted_until = {till: [0] for till in TILLS}
        self.stored_twice: Callable[[str, str], None] = lambda kind, label: None
        self._server = server
        self._revisions: dict[tuple[str, str], int] = {}
        self._last_event = self._last_message = self._shared_commits = 0
        self._waiting: dict[str, str] = {}  # the labels of tells and timers that have to arrive, with their senders

    def on_store_changed(self) -> None:
        self.commits += 1
        rows: list[Any] = self._server.select("SELECT kind, id, revision, state FROM casty_entity WHERE last_commit <> 0")
        events, messages = self._new_events(), self._new_messages()
        for kind, entity_id, revision, state in rows:
            if kind in ("Till", "Stock") and self._revisions.get((kind, entity_id), 0) != revision:
                self._revisions[kind, entity_id] = revision
                self._add_version(kind, entity_id, None if state is None else decode(state, Book), events, messages)
        if any(events.values()) or messages:
            self.fail(f"the events {dict(events)} and the messages {messages} are stored without a change of a state")

    def _new_events(self) -> defaultdict[str, list[tuple[int, Line]]]:
        query = f"SELECT position, id, revision, event FROM casty_event WHERE position > {self._last_event} ORDER BY 1"
        rows: list[Any] = self._server.select(query)
        found = defaultdict(list)
        for position, till, revision, event in rows:
            self._last_event = position
            found[till].append((revision, decode(event, Line)))
        return found

    def _new_messages(self) -> dict[str, str]:
        """The recipient of each new tell and timer, by its label."""
        query = f"SELECT position, id, message FROM casty_message WHERE position > {self._last_message} ORDER BY 1"
        rows: list[Any] = self._server.select(query)
        self._last_message = rows[-1][0] if rows else self._last_message
        return {re.findall(rb"(?:copy|reminder) \d+", message)[0].decode(): till for _, till, message in rows}

    def _add_version(
        self, kind: str, entity_id: str, state: Book | None, events: dict[str, list[Any]], messages: dict[str, str]
    ) -> None:
        """Check a new state, and take its events and messages from those of the commit."""
        before = (self.versions[kind, entity_id][-1].state or Book()).labels
        self.versions[kind, entity_id].append(Version(self.commits, state))
        if state is None:
            labels = [self._deleted(entity_id, messages)]
        elif state.labels[: len(before)] != before or not (labels := state.labels[len(before) :]):
            return self.fail(f"{kind}/{entity_id} has stored {state.labels} after {before}")
        self._shared_commits += len(labels) > 1
        for place, label in enumerate(labels, len(before) + 1):
            if (kind, label) in self.results:
                self.stored_twice(kind, label)
            self.results[kind, label] = place
            if is_sold_out(label) if kind == "Stock" else state and ending_of(label) in ("refuses", "fails"):
                self.fail(f"{kind}/{entity_id} has stored {label!r}, whose method raises")
        if kind == "Till":
            self._check_effects(entity_id, labels, events.pop(entity_id, []), messages)
        return None

    def _deleted(self, till: str, messages: dict[str, str]) -> str:
        """A till was deleted. Returns the label of the call, which only its tell contains."""
        self.deleted_until[till].append(max((number for number, _ in self.events[till]), default=0))
        self._waiting = {label: by for label, by in self._waiting.items() if by != till or label.startswith("copy")}
        for table, condition in (("casty_event", "true"), ("casty_message", "name <> ''")):
            if self._server.select(f"SELECT 1 FROM {table} WHERE kind = 'Till' AND id = '{till}' AND {condition}"):
                self.fail(f"the deletion of {till} has left rows in {table}")
        following = TILLS[TILLS.index(till) - 1]
        # The same commit may contain a timer of the following till.
        tells = (label for label, to in messages.items() if to == following and label.startswith("copy"))
        return f"close {next(map(number_of, tells), 0)}"

    def _check_effects(self, till: str, labels: list[str], events: list[tuple[int, Line]], messages: dict[str, str]) -> None:
        expected = [line for label in labels if not label.startswith("close") for line in events_of(label)]
        if [line for _, line in events] != expected:
            self.fail(f"{till} has stored {labels} with the events {events}")
        self.events[till] += events
        for label in labels:
            if label.startswith(("copy", "reminder")) and self._waiting.pop(label, None) is None:
                self.fail(f"{till} has stored {label!r}, which no commit has sent, or whose timer was deleted")
            for message in messages_of(label):
                if messages.pop(message, None) is None:
                    self.fail(f"{till} has stored {label!r} without its message {message!r}")
                self._waiting[message] = till

    def method_started(self, kind: str, entity_id: str, state: Book) -> None:
        """A method with ``await`` starts. A previous owner may have an earlier state, but never one that was not stored."""
        if not any((version.state or Book()) == state for version in reversed(self.versions[kind, entity_id])):
            self.fail(f"a method of {kind}/{entity_id} starts with {state}, which was never stored")

    def returned(self, host: str, label: str, result: int) -> None:
        if self.results.get(("Till", label)) != result:
            self.fail(f"the result of {label!r} is {result}, and the store has {self.results.get(('Till', label))}", host)

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, ActorFailed):
            is_expected = isinstance(event.failure, PlannedBugError | AskError | HandlerTimeoutError | StaleOwnerError)
            if not is_expected or isinstance(event.failure, KeyReusedError | CircularAskError):
                self.fail(f"{event.ref.path} has failed: {event.failure!r}", life.node)

    def unfinished(self) -> Iterator[str]:
        return (f"{label!r} has not arrived" for label in self._waiting if ending_of(label) != "refuses")

    def report(self) -> Mapping[str, float]:
        stored = Counter(f"stored {label.split()[0]}" for kind, label in self.results if kind == "Till")
        return {**stored, "shared commits": self._shared_commits}


class NestedCalls(Invariant):
    """All runs of a method get the same reply from a stock, which has stored the call once."""

    name = "E2 nested calls take effect once"

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._replies: dict[str, object] = {}
        self._repeats = 0

    def took(self, label: str, reply: object) -> None:
        self._repeats += label in self._replies
        # A refusal is asked again after a failure, and may then show a later state.
        if self._replies.setdefault(label, reply) != reply and not is_sold_out(label):
            self.fail(f"the call {label!r} has got {self._replies[label]}, and then {reply}")
        if not is_sold_out(label) and self._ledger.results.get(("Stock", label)) != reply:
            self.fail(f"the call {label!r} has got {reply}, which is not stored")

    def report(self) -> Mapping[str, float]:
        return {"repeated nested calls": self._repeats}


class Keys(Invariant):
    """All calls with one key get the same result or the same `ApplicationError`.

    Attributes:
        replies: the first reply for each label, which is also the key.
    """

    name = "E3 keys take effect once"

    def __init__(self) -> None:
        self.replies: dict[str, object] = {}
        self._repeats = 0

    def got_reply(self, host: str, label: str, reply: object) -> None:
        self._repeats += label in self.replies
        if self.replies.setdefault(label, reply) != reply:
            self.fail(f"the call {label!r} has got {self.replies[label]}, and then {reply}", host)

    def report(self) -> Mapping[str, float]:
        return {"repeated keys": self._repeats}


class Followers(Invariant):
    """A follower gets exactly the next stored event, or an error if that one was deleted."""

    name = "E4 follow has no gaps"

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._last: dict[tuple[str, str], int] = {}  # the number of the last event, by host and till; 0 for none
        self._figures = Counter[str]()

    def position(self, host: str, till: str) -> int:
        """The number after which a host continues, also after its crash."""
        return self._last.setdefault((host, till), 0)

    def _after(self, till: str, number: int) -> tuple[int, Line] | None:
        return next((event for event in self._ledger.events[till] if event[0] > number), None)

    def received(self, host: str, till: str, number: int, line: Line) -> None:
        last = self._last[host, till]
        expected = [self._after(till, each) for each in ([last] if last else self._ledger.deleted_until[till])]
        if (number, line) not in expected:
            self.fail(f"after {last}, the follower of {till} has got {number}, {line} instead of {expected}", host)
        self._last[host, till] = number
        self._figures["followed events"] += 1

    def missed(self, host: str, till: str) -> None:
        """The follower has got an `EventsDeletedError`. It starts again with the oldest stored event."""
        if self._ledger.deleted_until[till][-1] <= self._last[host, till]:
            self.fail(f"no event of {till} after {self._last[host, till]} was deleted", host)
        self._last[host, till] = 0
        self._figures["followers of deleted events"] += 1

    def unfinished(self) -> Iterator[str]:
        for (host, till), last in self._last.items():
            if event := self._after(till, last or self._ledger.deleted_until[till][-1]):
                yield f"{host} has not got the event {event} of {till}"

    def report(self) -> Mapping[str, float]:
        return self._figures


class Searches(Invariant):
    """For each till, `find` returns what the store has contained at some moment of the call."""

    name = "E5 find is never stale"

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._searches = 0

    def found(self, host: str, started: int, phase: int, found: list[tuple[str, Book]]) -> None:
        self._searches += 1
        if len(dict(found)) < len(found):
            self.fail(f"find has returned a till twice: {found}", host)
        for till in TILLS:
            versions = self._ledger.versions["Till", till]
            first = max(place for place, version in enumerate(versions) if version.since <= started)
            possible = [state if state and state.phase == phase else None for _, state in versions[first:]]
            if dict(found).get(till) not in possible:
                self.fail(f"for the phase {phase}, find has returned {dict(found).get(till)} of {till}: {possible}", host)

    def report(self) -> Mapping[str, float]:
        return {"searches": self._searches}
