"""Hypothesis writes programs for entities, and compares a node with a plain model (E1 to E3, E6, E7).

A program is a list of instructions that one method follows. It reads, changes its state, raises, calls other entities, and
gives back what it has taken. Between the calls, services go down, entities are passivated, and releases change the fields
of the state. Releases also differ in their attributes, resources and caches. The model knows nothing of these, or of
passivation, so they must not change what is stored.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from copy import deepcopy
from dataclasses import dataclass, field, make_dataclass
from functools import cached_property
from itertools import count
from typing import Any, NamedTuple, TypeVar

import anyio
import pytest
from hypothesis import Phase, settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule, run_state_machine_as_test

from casty_trio import ApplicationError, Entity, Passivation, resource
from casty_trio.errors import ActorFailedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem, virtual_time

S = TypeVar("S", bound=Any)
T = TypeVar("T")

SOLD_OUT = -1
OPTIONAL_FIELDS = ("colour", "size")
MEMBERS = ("logger", "large cache", "resource")
NO_NOTES: list[str] = []


class Instruction(NamedTuple):
    """One line of a program; see `Clerk.run`."""

    verb: str
    argument: str = ""


Program = list[Instruction]

HELPER_PROGRAMS: dict[str, Program] = {
    "look": [Instruction("look")],
    "pay": [Instruction("charge"), Instruction("use", "bank")],
    "look and note": [Instruction("look"), Instruction("use", "mail"), Instruction("note", "helped")],
}
"""The programs that a clerk can pass on to the clerk "helper"."""

SERVICES = st.sampled_from(["bank", "mail"])
CLERKS = st.sampled_from(["ann", "bob"])
OUTAGES = st.frozensets(SERVICES)
CALLS = st.sampled_from([Instruction("look"), Instruction("reserve"), Instruction("reserve", "undo"), Instruction("charge")])
FAILING = st.builds(Instruction, st.sampled_from(["use", "use or give back"]), SERVICES)
EDITS = st.sampled_from(["note", "note in cache", "reset", "count", "note count", "lend", "scribble"]).map(Instruction)
INSTRUCTIONS = st.one_of(
    EDITS,
    CALLS,
    FAILING,
    st.builds(Instruction, st.just("pass on"), st.sampled_from(sorted(HELPER_PROGRAMS))),
    st.builds(Instruction, st.just("note"), st.sampled_from(["a", "b"])),
    st.builds(Instruction, st.just("raise field"), st.sampled_from(OPTIONAL_FIELDS)),
    st.sampled_from([Instruction("show state"), Instruction("refuse")]),
)
PROGRAMS = st.lists(INSTRUCTIONS, max_size=5) | st.builds(
    lambda calls, failing, rest: [*calls, failing, *rest],
    st.lists(CALLS, min_size=1, max_size=3),
    FAILING,
    st.lists(INSTRUCTIONS, max_size=3),
)
RELEASES = st.frozensets(st.sampled_from(OPTIONAL_FIELDS + MEMBERS))


# --- The program ------------------------------------------------------------------------------------------------------


class Counter(Entity[int], passivation=Passivation(1)):
    async def add(self, amount: int) -> int:
        if self.state + amount < 0:
            raise ApplicationError
        self.state += amount
        return self.state

    async def take(self) -> int:
        return await self.add(-1)

    async def value(self) -> int:
        return self.state


class Clerk(Entity[S], passivation=Passivation(1)):
    def __init__(self, outage: set[str], release: frozenset[str]) -> None:
        self.outage = outage
        self.cache_size = 3_000 if "large cache" in release else 0
        if "logger" in release:
            self.log = logging.getLogger(__name__)

    @cached_property
    def _cache(self) -> list[list[str]]:
        return [*([] for _ in range(self.cache_size)), self.state.notes]

    @cached_property
    def _notes(self) -> list[str]:
        notes: list[str] = self.state.notes
        return notes

    async def token(self) -> int:
        token: int = self.state.token
        return token

    async def close(self) -> None:
        self.ctx.delete()

    async def run_later(self, program: Program) -> None:
        self.ctx.tell(self.run, program)

    async def run(self, program: Program) -> list[str]:
        results: list[object] = []
        reserved = 0
        self.old_notes: list[list[str]] = [*getattr(self, "drawer", ())]
        for verb, argument in program:
            if verb.startswith("use"):
                await self._use(verb, argument, reserved)
            elif verb in ("look", "reserve", "charge", "pass on"):
                results.append(await self._call(verb, argument))
                reserved += (verb, argument) == ("reserve", "") and results[-1] != SOLD_OUT
            else:
                results.append(self._use_state(verb, argument))
        if Instruction("reset") in program:  # last, because a later note would change the constant itself
            self.state.notes = NO_NOTES
        return list(map(str, results))

    def _use_state(self, verb: str, argument: str) -> object:
        if verb == "refuse":
            raise ApplicationError
        if verb == "note":
            self._notes.append(argument)
        elif verb == "raise field" and hasattr(self.state, argument):
            setattr(self.state, argument, getattr(self.state, argument) + 1)
        elif verb == "show state":
            return str(
                [self.state.notes, *(getattr(self.state, name) for name in OPTIONAL_FIELDS if hasattr(self.state, name))]
            )
        else:
            self._use_attributes(verb)
        return None

    def _use_attributes(self, verb: str) -> None:
        if verb == "note in cache":
            self._cache[-1].append("cached")
        elif verb == "count":
            self.count: int = getattr(self, "count", 0) + 1
        elif verb == "note count":
            self.state.notes.append(str(getattr(self, "count", 0)))
        elif verb == "lend":
            getattr(self, "drawer", []).append(self.state.notes)
        elif verb == "scribble":
            for notes in self.old_notes:
                notes.append("on the notes of an earlier call")

    async def _call(self, verb: str, argument: str) -> object:
        if verb == "pass on":
            return await self.ctx.entity(type(self), "helper").run(HELPER_PROGRAMS[argument])
        if verb == "charge":
            return await self.ctx.entity(Counter, "card").add(1)
        seats = self.ctx.entity(Counter, "seats")
        try:
            result = await (seats.value() if verb == "look" else seats.take())
        except ApplicationError:
            return SOLD_OUT
        if argument == "undo":
            self.ctx.undo_on_rollback(seats.take, seats.add, 1)
        return result

    async def _use(self, verb: str, service: str, reserved: int) -> None:
        seats = self.ctx.entity(Counter, "seats")
        try:
            if service in self.outage:
                raise ConnectionError(service)
        except ConnectionError:
            if "give back" in verb and reserved:
                await seats.add(reserved)
            raise


def clerk_class(release: frozenset[str], new_token: Callable[[], int]) -> Any:
    """The class of a release, whose state has some of the optional fields."""
    fields = [("token", int, field(default_factory=new_token)), ("notes", list[str], field(default_factory=list))]
    state: Any = make_dataclass("Desk", [*fields, *((name, int, 0) for name in OPTIONAL_FIELDS if name in release)])

    class Released(Clerk[state], name="Clerk"):
        if "resource" in release:

            @resource
            async def drawer(self) -> AsyncIterator[list[list[str]]]:
                yield []

    return Released


# --- The model --------------------------------------------------------------------------------------------------------


class FailedError(Exception):
    pass


@dataclass
class Request:
    """One call of `Clerk.run`, through all its attempts.

    Attributes:
        done: the results of the instructions that the next attempt does not make again, by their places.
        effects: the places among them whose instructions have changed something.
        helpers: the requests that were passed on, by their places.
        is_blocked: whether an attempt has given seats back with an awaited call.
        reply: the result or "refused", once there is one.
    """

    clerk: str
    program: Program
    done: dict[int, object] = field(default_factory=dict)
    effects: set[int] = field(default_factory=set)
    helpers: dict[int, Request] = field(default_factory=dict)
    is_blocked: bool = False
    reply: object = None


@dataclass
class Model:
    seats: int = 0
    card: int = 0
    release: frozenset[str] = frozenset()
    desks: dict[str, dict[str, Any]] = field(default_factory=dict)

    def attempt(self, request: Request, outage: frozenset[str]) -> object:
        """The reply to the next attempt: its result, "refused" or "failed"."""
        if request.reply is None:
            try:
                request.reply = self._run(request, outage)[0]
            except ApplicationError:
                request.reply = "refused"
            except FailedError:
                return "failed"
        return request.reply

    def _run(self, request: Request, outage: frozenset[str]) -> tuple[list[str], bool]:
        """Returns the result, and whether the request has changed something."""
        before = self.desks.setdefault(request.clerk, {"notes": [], "colour": 0, "size": 0})
        desk, results, reached = deepcopy(before), [], []
        try:
            for place, (verb, argument) in enumerate(request.program):
                if request.is_blocked or (verb.startswith("use") and argument in outage):
                    self._give_back(request, place, verb)
                    raise FailedError
                reached.append(place)
                if verb in ("look", "reserve", "charge", "pass on"):
                    if place not in request.done:
                        request.done[place] = self._call(request, place, outage)
                    results.append(str(request.done[place]))
                elif not verb.startswith("use"):
                    results.append(str(self._use_state(desk, verb, argument, request.program[:place])))
        except FailedError, ApplicationError:
            self._roll_back(request, len(reached))
            raise
        if Instruction("reset") in request.program:
            desk["notes"] = []
        self.desks[request.clerk] = desk
        return results, bool(request.effects) or desk != before

    def _use_state(self, desk: dict[str, Any], verb: str, argument: str, earlier: Program) -> object:
        if verb == "refuse":
            raise ApplicationError
        notes = {"note": argument, "note in cache": "cached", "note count": str(earlier.count(Instruction("count")))}
        if verb in notes:
            desk["notes"].append(notes[verb])
        elif verb == "raise field" and argument in self.release:
            desk[argument] += 1
        return [desk["notes"], *(desk[name] for name in sorted(self.release))] if verb == "show state" else None

    def _call(self, request: Request, place: int, outage: frozenset[str]) -> object:
        verb, argument = request.program[place]
        result: object
        if verb == "pass on":
            helper = request.helpers.setdefault(place, Request("helper", HELPER_PROGRAMS[argument]))
            result, has_effect = self._run(helper, outage)
        elif verb == "charge":
            self.card += 1
            result, has_effect = self.card, True
        elif verb == "reserve" and self.seats:
            self.seats -= 1
            result, has_effect = self.seats, True
        else:
            result, has_effect = self.seats if verb == "look" else SOLD_OUT, False
        request.effects |= {place} if has_effect else set()
        return result

    def _give_back(self, request: Request, end: int, verb: str) -> None:
        reserved = [place for place in request.effects if place < end and request.program[place] == ("reserve", "")]
        if "give back" in verb and reserved and not request.is_blocked:
            self.seats += len(reserved)
            request.is_blocked = True

    def _roll_back(self, request: Request, end: int) -> None:
        undone = {place for place in request.effects if place < end and request.program[place] == ("reserve", "undo")}
        self.seats += len(undone)
        request.effects -= undone
        last_effect = max(request.effects, default=-1)  # what no effect has followed is asked again
        request.done = {place: each for place, each in request.done.items() if place <= last_effect and place not in undone}


# --- The comparison ---------------------------------------------------------------------------------------------------


class EntityPrograms(RuleBasedStateMachine):
    """The node runs on asyncio, because its loop can stand still between two rules."""

    def __init__(self) -> None:
        super().__init__()
        logging.disable(logging.ERROR)  # formatting the tracebacks would take most of the time
        self.runner = asyncio.Runner(**virtual_time("asyncio")[1])
        self.running = AsyncExitStack()
        self.model, self.store, self.outage = Model(), MemoryStore(), set[str]()
        self.requests: list[Request] = []
        self.tokens: dict[str, int] = {}
        self.seen_tokens: set[int] = set()
        self.new_tokens = count(1)

    def wait(self, work: Awaitable[T]) -> T:
        async def result() -> T:
            return await work

        return self.runner.run(result())

    def teardown(self) -> None:
        self.wait(self.running.aclose())
        self.runner.close()
        NO_NOTES.clear()
        logging.disable(logging.NOTSET)

    @initialize(release=RELEASES, seats=st.integers(0, 2))
    def start(self, release: frozenset[str], seats: int) -> None:
        self.deploy(release)
        self.add_seats(seats)

    @rule(release=RELEASES)
    def deploy(self, release: frozenset[str]) -> None:
        if release.intersection(OPTIONAL_FIELDS) - self.model.release:  # removing a field as well would look like a rename
            release |= self.model.release

        async def restart() -> None:
            await self.running.aclose()
            self.system = await self.running.enter_async_context(TestSystem(store=self.store))
            self.system.serve(Counter)
            self.system.serve(self.clerk, self.outage, release)

        self.model.release = release.intersection(OPTIONAL_FIELDS)
        self.clerk = clerk_class(release, self.new_tokens.__next__)
        self.wait(restart())

    @rule()
    def passivate(self) -> None:
        async def wait_until_idle() -> None:
            await anyio.sleep(2.5)
            assert self.system.report().type("Clerk").running == 0

        self.wait(wait_until_idle())

    @rule(seats=st.integers(1, 2))
    def add_seats(self, seats: int) -> None:
        self.wait(self.system.entity(Counter, "seats").add(seats))
        self.model.seats += seats

    @rule(clerk=CLERKS, program=PROGRAMS, outage=OUTAGES)
    def call(self, clerk: str, program: Program, outage: frozenset[str]) -> None:
        self.attempt(Request(clerk, program), None, outage)

    @rule(calls=st.lists(st.tuples(CLERKS, st.lists(EDITS, min_size=1, max_size=3), st.booleans()), min_size=2, max_size=5))
    def edit(self, calls: list[tuple[str, Program, bool]]) -> None:
        for clerk, program, is_passivated in calls:
            self.call(clerk, program, frozenset())
            self.stored_notes_agree()
            if is_passivated:
                self.passivate()

    @rule(clerk=CLERKS, program=PROGRAMS, outages=st.lists(OUTAGES, min_size=1, max_size=3))
    def call_with_key(self, clerk: str, program: Program, outages: list[frozenset[str]]) -> None:
        self.requests.append(Request(clerk, program))
        for outage in outages:
            self.attempt(self.requests[-1], f"key-{len(self.requests) - 1}", outage)
            self.add_seats(1)

    @precondition(lambda self: self.requests)
    @rule(number=st.integers(0, 10), outage=OUTAGES)
    def call_again(self, number: int, outage: frozenset[str]) -> None:
        number %= len(self.requests)
        self.attempt(self.requests[number], f"key-{number}", outage)

    def attempt(self, request: Request, key: str | None, outage: frozenset[str]) -> None:
        self.set_outage(outage)
        try:
            reply = self.wait(self.system.entity(self.clerk, request.clerk, idempotency_key=key).run(request.program))
        except (ApplicationError, ActorFailedError) as error:
            reply = "refused" if isinstance(error, ApplicationError) else "failed"
        assert reply == self.model.attempt(request, outage)

    def set_outage(self, outage: frozenset[str]) -> None:
        self.outage.clear()
        self.outage.update(outage)

    @rule(clerk=CLERKS, program=PROGRAMS, outage=OUTAGES)
    def tell(self, clerk: str, program: Program, outage: frozenset[str]) -> None:
        request = Request(clerk, program)
        self.set_outage(outage)
        self.wait(self.system.entity(self.clerk, clerk).run_later(program))
        self.wait(self.system.settle())
        self.model.attempt(request, outage)
        self.add_seats(1)
        self.set_outage(frozenset())
        self.wait(self.system.advance(5))
        self.model.attempt(request, frozenset())

    @rule(clerk=CLERKS)
    def delete(self, clerk: str) -> None:
        self.wait(self.system.entity(self.clerk, clerk).close())
        self.model.desks.pop(clerk, None)
        self.tokens.pop(clerk, None)

    @rule(clerk=CLERKS)
    def read(self, clerk: str) -> None:
        """A token is new when it is first seen. From then on, it stays, and a read stores nothing."""
        row = self.wait(self.store.read("Clerk", clerk))
        token = self.wait(self.system.entity(self.clerk, clerk).token())
        if clerk in self.tokens:
            after = self.wait(self.store.read("Clerk", clerk))
            assert row is not None
            assert after is not None
            assert (token, after.revision) == (self.tokens[clerk], row.revision)
        else:
            assert token not in self.seen_tokens
        self.tokens[clerk] = token
        self.seen_tokens.add(token)
        self.call(clerk, [Instruction("note", "read"), Instruction("show state")], frozenset())

    @invariant()
    def stored_notes_agree(self) -> None:
        async def read_notes() -> dict[str, list[str]]:
            return {name: state.notes async for name, state in self.system.find(self.clerk) if state.notes}

        assert self.wait(read_notes()) == {name: desk["notes"] for name, desk in self.model.desks.items() if desk["notes"]}
        assert NO_NOTES == []

    @invariant()
    def counters_agree(self) -> None:
        values = [self.wait(self.system.entity(Counter, name).value()) for name in ("seats", "card")]
        assert values == [self.model.seats, self.model.card]


def test_generated_programs_agree_with_the_model() -> None:
    """E2, E6, E7."""
    without_shrinking = settings(stateful_step_count=20, phases=[Phase.generate])  # it would take minutes
    run_state_machine_as_test(EntityPrograms, settings=without_shrinking)


@pytest.fixture
def machine() -> Iterator[EntityPrograms]:
    """The comparison without Hypothesis, for cases that a few random examples may miss."""
    machine = EntityPrograms()
    machine.start(frozenset(), seats=1)
    yield machine
    machine.teardown()


def test_retry_reads_again_if_no_effect_has_followed(machine: EntityPrograms) -> None:
    """E2, E10."""
    machine.call_with_key("ann", [Instruction("look"), Instruction("use", "bank")], [frozenset({"bank"}), frozenset()])
    assert machine.requests[0].reply == ["2"]


def test_retry_fails_after_an_awaited_call_has_undone_its_work(machine: EntityPrograms) -> None:
    """E2, E10."""
    program = [Instruction("reserve"), Instruction("use or give back", "bank")]
    machine.call_with_key("ann", program, [frozenset({"bank"}), frozenset()])
    assert machine.requests[0].reply is None


def test_generated_value_that_was_only_read_survives_passivation(machine: EntityPrograms) -> None:
    """E6."""
    ann = machine.system.entity(machine.clerk, "ann")
    token = machine.wait(ann.token())
    machine.passivate()
    assert machine.wait(ann.token()) == token
