"""Laws of cancellation and compensation that hold for all generated workflows (F5, F6, F7, F10).

Most examples run once with their inputs, and then again for each entry of the journal, with a ``cancel()`` after that entry.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, count, repeat

import pytest
from hypothesis import example, given, note, settings, strategies as st
from msgspec.msgpack import decode

from casty_trio._workflows.replay.execution import ENDED
from tests.workflows.driver import Driver, Input, inputs, replayed, started
from tests.workflows.programs import (
    DECLARATIONS,
    HANDLERS,
    TIMEOUTS,
    Block,
    Statement,
    What,
    declarations,
    handled_sagas,
    labelled,
    nests,
    node,
    programs,
    sagas,
    sleep,
    statements,
)

many = settings(max_examples=max(settings().max_examples, 200), report_multiple_bugs=False)
some = settings(many, max_examples=many.max_examples // 4)
outcomes = st.lists(inputs.filter(lambda each: each.action != "cancel"), min_size=6, max_size=12)
outages = st.lists(inputs | st.just(Input(action="last attempt")), min_size=2, max_size=8)

STEP, RECEIVE = node("step"), node("receive")
FIRST, SECOND, THIRD, CANCEL = Input(0), Input(1), Input(2), Input(action="cancel")
"""The end of the first, second or third open operation. The timer comes after the last one."""


def until_the_end(driver: Driver, happenings: Sequence[Input]) -> Iterator[Input]:
    for happening in chain(happenings, repeat(Input(action="ok anyway", delay=1), 1000)):
        if not driver.is_running:
            return
        yield happening
    pytest.fail("the workflow does not end")


def with_cancel_at_each_point(program: Block, happenings: Sequence[Input]) -> Iterator[list[Input]]:
    taken: list[Input] = []
    with started(program) as driver:
        for happening in until_the_end(driver, happenings):
            taken.append(happening)
            driver.take(happening)
    yield taken
    for point in range(len(taken)):
        yield [*taken[:point], CANCEL, *happenings]
        yield [*taken[:point], CANCEL]  # each cancelled operation has a result after all


def values_of(driver: Driver, what: What) -> dict[int, str]:
    """The values of the events of one kind, by their labels."""
    return {each.label: each.value for each in driver.interpreter.events if each.what == what}


# --- Compensations ------------------------------------------------------------------------------------------------------


def check_crash(driver: Driver, program: Block) -> None:
    """Another node reaches the same state from the journal, and compensates nothing when it unloads the workflow."""
    with replayed(program, driver.entries) as again:
        assert again.snapshot() == driver.snapshot()
    assert values_of(again, "compensating") == values_of(driver, "compensating"), "a passivation compensates"


def check_saga(driver: Driver, saga: Statement) -> None:
    """The compensations that are due run one after the other, in reverse order, before the saga ends."""
    places = {(each.label, each.what): place for place, each in enumerate(driver.interpreter.events)}
    has_failed = bool(values_of(driver, "left the body")[saga.label])
    declared = [each for each in declarations(saga.blocks[0]) if (each.label, "declared") in places]
    due = [each.label for each in declared if has_failed or each.kind == "always"]
    assert [each.label for each in declared if (each.label, "compensating") in places] == due

    left = places[saga.label, "left the body"]
    order = [left]
    for place, label in sorted(((places[label, "declared"], label) for label in due), reverse=True):
        if place < left:  # else a branch of `gather` has outlived the body
            order += [places[label, "compensating"], places[label, "compensated"]]
    order.append(places[saga.label, "ended"])
    assert order == sorted(order), f"the compensations of {saga.label} are out of order"


def check_effects(driver: Driver) -> None:
    """No result is lost, and each compensation has one operation in the journal, which nothing cancels."""
    results = [entry.value.decode() for entry in driver.entries if entry.kind == "ok"]
    assert Counter(each.value for each in driver.interpreter.events if each.what == "got") == Counter(results)
    undone = [each for entry in driver.entries for each in entry.opened if each.name == "undo"]
    assert sorted(int(decode(each.arguments)["value"]) for each in undone) == sorted(values_of(driver, "compensating"))
    assert not any(each.cancels for each in driver.operations.requests if each.name == "undo")
    assert "CancelledError" not in values_of(driver, "compensated").values()
    assert not driver.execution.journal.open, "a step or a child outlives the workflow"


def is_small(program: Block) -> bool:
    """The time for all cancellations and crashes grows with the third power of the size."""
    return len(list(statements(program))) <= 25


def run_with_crashes(program: Block, happenings: Sequence[Input]) -> None:
    # The run without a cancellation has the crashes before it.
    first = happenings.index(CANCEL) if CANCEL in happenings else 0
    with started(program) as driver:
        for point, happening in enumerate(until_the_end(driver, happenings)):
            if point >= first:
                check_crash(driver, program)
            if point == first + 1:
                driver.load(program)
            driver.take(happening)
        if driver.has_stray_cancellation(program):
            return
        assert driver.execution.phase is ENDED, driver.execution.pause
        check_effects(driver)
        for each in statements(program):
            if each.kind == "saga" and each.label in values_of(driver, "left the body"):
                check_saga(driver, each)


@some
@given((nests() | sagas("fail")).filter(is_small), outcomes)
def test_each_compensation_takes_effect_once_and_in_order(program: Block, happenings: list[Input]) -> None:
    """F5, F6, F10."""
    for variant in with_cancel_at_each_point(program, happenings):
        note(repr((program, [tuple(each) for each in variant])))
        run_with_crashes(program, variant)


def run_with_bugs(program: Block, happenings: Sequence[Input]) -> None:
    """A saga that a bug leaves runs nothing, also when the paused workflow is unloaded."""
    with started(program) as driver:
        for happening in until_the_end(driver, happenings):
            driver.take(happening)
        errors = values_of(driver, "left the body")
        if "BugError" in errors.get(program[0].label, ""):
            assert driver.execution.pause is not None
    compensated = values_of(driver, "compensating")
    for saga in statements(program):
        if saga.kind == "saga" and "BugError" in errors.get(saga.label, ""):
            assert not [each for each in declarations(saga.blocks[0]) if each.label in compensated]


@some
@given(sagas("bug"), outcomes)
def test_bug_starts_no_compensation(program: Block, happenings: list[Input]) -> None:
    """F7."""
    for variant in with_cancel_at_each_point(program, happenings):
        note(repr((program, [tuple(each) for each in variant])))
        run_with_bugs(program, variant)


@many
@given(handled_sagas(), outcomes | outages)
def test_no_workflow_ends_with_a_due_compensation(program: Block, happenings: list[Input]) -> None:
    """F6."""
    with started(program) as driver:
        for happening in until_the_end(driver, happenings):
            driver.take(happening)
        interpreter = driver.interpreter
        due = [each for saga, each in interpreter.pending if each.kind == "always" or saga in interpreter.failed_sagas]
        assert driver.execution.pause is not None or not due


@many
@given(handled_sagas(), outages)
def test_step_after_a_compensation_has_its_effect(program: Block, happenings: list[Input]) -> None:
    """F8: a service ignores a call id that it has seen before, even if that call was undone."""
    with started(program) as driver:
        for happening in until_the_end(driver, happenings):
            driver.take(happening)
        journal = driver.execution.journal
        call_ids = [journal.call_id(number) for number in journal.operations]
        assert len(set(call_ids)) == len(call_ids)


# --- Steps after a cancellation -----------------------------------------------------------------------------------------


def unprotected(block: Sequence[Statement]) -> Iterator[int]:
    """The labels outside shields and compensations."""
    for each in block:
        yield each.label
        for inner in () if each.kind == "shield" else each.blocks[:1] if each.kind in DECLARATIONS else each.blocks:
            yield from unprotected(inner)


def excused(driver: Driver, program: Block) -> Iterator[int]:
    """The labels in the handlers of a cancellation, and those to which a known limit applies."""
    handled = values_of(driver, "left the body")
    ended = values_of(driver, "ended")
    for each in statements(program):
        if each.kind in HANDLERS and handled.get(each.label) == "CancelledError":  # even a timeout in it stops no step
            yield from (inner.label for inner in statements(each.blocks[1]))
        elif each.kind == "gather" and ended.get(each.label) == "RefusedError":  # its other branches are in no scope now
            yield from (inner.label for inner in statements((each,)))
        elif each.kind.startswith("asyncio"):  # it cancels only once, and an error can replace that cancellation
            labels = [inner.label for inner in statements((each,))]
            if any(ended.get(label) == "RefusedError" for label in labels):
                yield from labels


def run_with_cancellations(program: Block, happenings: Sequence[Input]) -> None:
    """Check that no step or child starts in a block after its cancellation or its timeout."""
    nodes = {each.label: each for each in statements(program)}
    cancelled: list[Statement] = []
    with started(program) as driver:
        for happening in until_the_end(driver, happenings):
            running = [each for each in driver.interpreter.events if each.what == "started"]
            driver.take(happening)
            entry = driver.entries[-1]
            if entry.kind == "cancel":
                cancelled += program
            for start in running if entry.kind == "timer" else ():
                if nodes[start.label].kind in TIMEOUTS and entry.due == start.at + nodes[start.label].seconds:
                    cancelled += nodes[start.label].blocks[0]
            opened = {int(decode(each.arguments)["value"]) for each in entry.opened if each.name in ("step", "child")}
            late = opened.intersection(unprotected(cancelled)).difference(excused(driver, program))
            assert not late, "a step starts after its cancellation"
        assert driver.execution.phase is ENDED or driver.has_stray_cancellation(program), driver.execution.pause


@many
@given(nests() | sagas("fail") | programs(), outcomes)
@example(labelled((node("recover", [STEP], [STEP]),), count(1)), [Input(action="error")])
def test_only_clean_up_starts_after_a_cancellation_or_a_timeout(program: Block, happenings: list[Input]) -> None:
    """F6."""
    for variant in with_cancel_at_each_point(program, happenings):
        note(repr((program, [tuple(each) for each in variant])))
        run_with_cancellations(program, variant)


# --- Examples that have broken a law ------------------------------------------------------------------------------------

CANCELLATIONS: dict[str, tuple[list[Statement], list[Input]]] = {
    "cancel in a TaskGroup that a result and then a saga postpone": (
        [node("asyncio group", [node("saga", [node("always", [], []), STEP]), STEP])],
        [CANCEL],
    ),
    "scope around a gather whose steps have results": (
        [node("anyio timeout", [node("gather", [STEP], [STEP])], seconds=10), STEP],
        [FIRST, SECOND],
    ),
    "scope around a gather that ends before one of its tasks": (
        [node("anyio timeout", [node("gather", [STEP, STEP], [STEP])], seconds=10), STEP],
        [THIRD, SECOND],
    ),
    "scope around a gather in a clean-up": (
        [node("compensate", [RECEIVE], [node("anyio timeout", [node("gather", [STEP, STEP], [STEP])], seconds=10)])],
        [CANCEL, FIRST, THIRD],
    ),
    "scope around an expired timeout and an awaited task": (
        [node("anyio timeout", [node("asyncio timeout", [node("task", [STEP])], seconds=3)], seconds=30)],
        [SECOND, SECOND, FIRST],
    ),
    "cancel of an awaited task whose step has a result": ([node("task", [STEP]), STEP], [CANCEL]),
    "cancel after a timeout": ([node("asyncio timeout", [STEP], seconds=10), STEP], [SECOND, CANCEL]),
    "cancel before the timeout around ctx.gather": (
        [node("asyncio timeout", [node("ctx gather", [STEP], [RECEIVE])], seconds=3), STEP],
        [CANCEL, THIRD, FIRST, FIRST],
    ),
    "second cancel after a timeout": (
        [node("asyncio timeout", [STEP], seconds=5), STEP],
        [SECOND, CANCEL, CANCEL, FIRST],
    ),
    "second cancel in the clean-up of a scope": (
        [node("anyio timeout", [node("finally", [sleep(10)], [sleep(3)])], seconds=3), STEP],
        [FIRST, CANCEL, CANCEL],
    ),
}


@pytest.mark.parametrize("name", CANCELLATIONS)
def test_cancellation_is_neither_lost_nor_leaves_its_scope(name: str) -> None:
    program, happenings = CANCELLATIONS[name]
    run_with_cancellations(labelled(tuple(program), count(1)), happenings)


STRAY_CANCELLATIONS: dict[str, tuple[list[Statement], list[Input]]] = {
    "scope around a gather whose last task has ended": (
        [node("anyio timeout", [node("asyncio race", [STEP], [RECEIVE])], seconds=10)],
        [SECOND, SECOND],
    ),
    "scope around an expired timeout and a task group": (
        [node("anyio timeout", [node("asyncio timeout", [node("anyio group", [STEP])], seconds=5)], seconds=3)],
        [SECOND, SECOND],
    ),
}


@pytest.mark.parametrize("name", STRAY_CANCELLATIONS)
def test_cancellation_that_its_scope_does_not_recognize_pauses_the_workflow(name: str) -> None:
    """These are known limits."""
    body, happenings = STRAY_CANCELLATIONS[name]
    program = labelled(tuple(body), count(1))
    with started(program) as driver:
        for happening in until_the_end(driver, happenings):
            driver.take(happening)
        assert driver.has_stray_cancellation(program)
