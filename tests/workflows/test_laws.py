"""Laws that hold for all generated workflows, inputs and deploys (F1, F4, F8)."""

from collections import Counter
from collections.abc import Sequence
from itertools import chain, count, repeat

import pytest
from hypothesis import event, given, note, reject, settings, strategies as st

from casty_trio._workflows.replay.execution import ENDED
from tests.workflows.driver import Driver, Input, inputs, replayed, started
from tests.workflows.programs import (
    Block,
    Event,
    Statement,
    labelled,
    node,
    programs,
    releases,
    sleep,
    statements,
)

many = settings(max_examples=max(settings().max_examples, 200))  # an example is cheap


def check_replay(driver: Driver, program: Block) -> None:
    with replayed(program, driver.entries) as again:
        assert again.snapshot() == driver.snapshot()
        assert again.execution.moved is None


def run_with_replays(driver: Driver, program: Block, happenings: Sequence[Input], *, to_the_end: bool) -> None:
    """Apply inputs, and compare a replay with the running workflow after each entry."""
    check_replay(driver, program)
    for happening in chain(happenings, repeat(Input(delay=1), 1000 if to_the_end else 0)):
        if not driver.is_running:
            break
        driver.take(happening)
        if driver.has_stray_cancellation(program):
            reject()
        check_replay(driver, program)
    if driver.has_deployed and driver.execution.pause is not None:  # a sleep before a running one shows only afterwards
        assert driver.execution.pause.reason.startswith("run starts a sleep")
        return
    assert driver.execution.pause is None
    assert driver.execution.phase is ENDED or not to_the_end


@many
@given(programs(), st.lists(inputs, min_size=6, max_size=20))
def test_replay_after_any_entry_reaches_the_same_operations_and_result(program: Block, happenings: list[Input]) -> None:
    note(repr((program, [tuple(each) for each in happenings])))
    with started(program) as driver:
        run_with_replays(driver, program, happenings, to_the_end=True)
        assert driver.execution.end is not None
        assert not driver.execution.journal.open
        event(driver.execution.end.status)
        event(f"entries: {min(len(driver.entries) // 4 * 4, 12)} or more")


class History:
    """The facts that all versions of a workflow have created so far, and the laws about them."""

    def __init__(self) -> None:
        self._starts: dict[int, float] = {}
        self._over: set[int] = set()
        self._results: dict[tuple[int, int], str] = {}
        self._call_ids: dict[int, str] = {}

    def excuse_changed_waits(self, driver: Driver, previous: Block, program: Block) -> None:
        """A wait that a deploy has put into the past may be over.

        Waits have no names. So to remove the first of several is the same as to change them all, and remove the last.
        And a wait that takes the place of a running one keeps the end of that.
        """
        old, new = ([each.label for each in statements(block) if each.seconds] for block in (previous, program))
        self._over |= {each.label for each in driver.interpreter.events} - set(old)
        self._over |= {label for place, label in enumerate(new[:-1]) if label in old[place + 1 :]}
        self._over |= {each.label for each in driver.interpreter.events} - self._starts.keys()

    def check(self, driver: Driver, program: Block, deployed: float) -> None:
        """``deployed`` is the time of the last deploy."""
        nodes, events = {each.label: each for each in statements(program)}, driver.interpreter.events
        self._check_operations(driver)
        self._check_results([each for each in events if nodes[each.label].kind not in ("poll", "receive", "timed receive")])
        for each in events:
            if each.what == "started":
                self._starts.setdefault(each.label, each.at)
            elif each.what == "ended":
                self._over.add(each.label)
            elif each.what == "expired" and each.label not in self._over:
                self._over.add(each.label)
                lasted = max(each.at, deployed) - self._starts[each.label]
                assert lasted >= nodes[each.label].seconds, f"{nodes[each.label]} is cut short"

    def _check_operations(self, driver: Driver) -> None:
        journal = driver.execution.journal
        found = [each for each in driver.operations.requests if each.number]
        finished = {entry.number for entry in driver.entries if entry.kind in ("ok", "error")}
        numbers = {each.number for each in found}
        assert len(numbers) == len(found), "an operation serves two requests"
        assert numbers >= {*finished, *journal.open}, "an operation is left over"
        owners: dict[str, tuple[str, bytes]] = {}
        spent: set[str] = set()
        for request in sorted(found, key=lambda each: each.number):
            call_id, identity = journal.call_id(request.number), (request.name, request.arguments.encoded)
            assert self._call_ids.setdefault(request.number, call_id) == call_id
            assert owners.setdefault(call_id, identity) == identity, "a call_id serves different operations"
            assert call_id not in spent, "a call_id serves a finished or running operation, and another one"
            if request.number in finished or request.number in journal.open:
                spent.add(call_id)

    def _check_results(self, events: list[Event]) -> None:
        """A statement keeps its results, unless others are equal to it. Each attempt returns another value."""
        counts = Counter[int]()
        for each in events:
            if each.what == "got":
                counts[each.label] += 1
                earlier = self._results.setdefault((each.label, counts[each.label]), each.value)
                assert each.value == earlier, f"statement {each.label} has run again, or has the result of another one"


def run_deploys(versions: Sequence[Block], happenings: Sequence[Sequence[Input]]) -> str:
    """Run each version with its inputs, and the last one to its end. Returns what the last deploy has done."""
    history, program, deployed, outcome = History(), versions[0], 0.0, "ended before the deploy"
    with started(program) as driver:
        for version, before in zip(versions[1:], happenings, strict=False):
            run_with_replays(driver, program, before, to_the_end=False)
            history.check(driver, program, deployed)
            if not driver.is_running:
                return outcome
            if driver.deploy(version):
                history.excuse_changed_waits(driver, program, version)
                program, deployed = version, driver.now
                outcome = "continued on another way" if driver.entries[-1].kind == "deploy" else "continued"
            else:
                outcome = "paused"
                assert driver.deploy(program), "a rollback continues"
            if not driver.is_running:  # nobody replays a workflow that has ended
                break
        else:
            run_with_replays(driver, program, happenings[-1], to_the_end=True)
        history.check(driver, program, deployed)
    return outcome


@many
@given(releases(), st.tuples(*[st.lists(inputs, max_size=6)] * 3))
def test_deploy_pauses_a_workflow_or_lets_it_continue_rightly(versions: list[Block], happenings: list[list[Input]]) -> None:
    note(repr((versions, [[tuple(each) for each in part] for part in happenings])))
    event(run_deploys(versions, happenings))


# --- Examples that have broken a law ------------------------------------------------------------------------------------


FIRST = Input(0)
"""The end of the first open operation, or the timer if there is none."""

A, B = Statement("step", label=1), Statement("step", label=2)


def group(*blocks: Block) -> Statement:
    return Statement("anyio group", blocks, label=3)


def timeout(*body: Statement) -> Statement:
    return Statement("anyio timeout", (body,), 10, label=4)


PAUSING_DEPLOYS: dict[str, tuple[list[Block], list[Input]]] = {
    "step under a timeout that was over": ([(timeout(), A), (timeout(B), A)], []),
    "sleep that ends together with a running one": (
        [(group((A,), (sleep(10, 5), sleep(10, 6))),), (group((sleep(10, 7), A), (sleep(10, 5), sleep(10, 6))),)],
        [],
    ),
    "no sleep before a running sleep": ([(sleep(3, 5), sleep(10, 6)), (sleep(10, 6),)], [FIRST]),
}


@pytest.mark.parametrize("name", PAUSING_DEPLOYS)
def test_deploy_pauses_instead_of_cutting_another_wait_short(name: str) -> None:
    versions, before = PAUSING_DEPLOYS[name]
    assert run_deploys(versions, [before, [], []]) == "paused"


CONTINUING_DEPLOYS: dict[str, tuple[list[Block], list[Input]]] = {
    "second sleep beside a running one": (
        [(group((*added, A), (sleep(10, 5),)),) for added in ((), (sleep(5, 6),), (sleep(5, 6), sleep(10, 7)))],
        [],
    ),
    "no sleep before a running timeout": ([(sleep(30, 5), timeout(A)), (timeout(A),)], [FIRST]),
}


@pytest.mark.parametrize("name", CONTINUING_DEPLOYS)
def test_deploy_continues_without_cutting_another_wait_short(name: str) -> None:
    versions, before = CONTINUING_DEPLOYS[name]
    assert run_deploys(versions, [before, [], []]).startswith("continued")


@pytest.mark.parametrize("seconds", [5, 20])
def test_deploy_may_change_the_sleep_of_a_polling_loop(seconds: int) -> None:
    versions = [labelled((node("poll"), sleep(each)) * 3, count(100 * each)) for each in (10, seconds)]
    assert run_deploys(versions, [[FIRST] * 3, []]).startswith("continued")


def test_skipped_sleep_may_have_the_time_of_a_later_one() -> None:
    versions = [(A, B, sleep(5, 5)), (sleep(10, 6), A, B, sleep(5, 5))]
    assert run_deploys(versions, [[], [Input(delay=5), FIRST]]) == "continued on another way"
