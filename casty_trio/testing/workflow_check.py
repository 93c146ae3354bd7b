"""`check_workflow` runs a scenario without a crash, and then once for each point at which its node may crash."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Final

import anyio

from casty_trio.env import RealEnv
from casty_trio.errors import UsageError
from casty_trio.model.failures import describe_error
from casty_trio.testing.crashing_node import Course
from casty_trio.testing.crashing_system import CrashingSystem, Process
from casty_trio.testing.failures import ActorFailures, NestedSimulationError, WorkflowCheckError
from casty_trio.testing.observations import Observation, differences, observe
from casty_trio.testing.simulation import Simulation, run_scenario
from casty_trio.validation import check_callable

Scenario = Callable[[CrashingSystem], Awaitable[object]]

DEADLINE: Final = 3600.0
"""Virtual seconds that the steps of one run may take. Stored timers do not count."""

UNREPEATABLE: Final = (
    "run uses datetime.now(), uuid4() or the like: take such values from self.ctx. Or the scenario returns such a value of "
    "a step, or uses a fake of an earlier run: create the fakes in the scenario"
)
REPLAYED: Final = (
    "run does I/O outside a step, which each replay repeats: move it into a method with @step. Or it decides by the time, "
    "a random value or a variable that a step has set"
)
OTHER_ARGUMENTS: Final = (
    "run computes arguments from a value that differs in a replay, such as datetime.now(): take it from self.ctx or a step"
)
CHANGED_ARGUMENTS: Final = (
    "the new version changes the arguments of a finished step or call: keep them, or add a parameter with a default"
)
NEW_VERSION: Final = (
    "the new version does not fit the journal of the old one. A step that was renamed, or moved into or out of gather, "
    "runs again: keep its place, and its name with @step(name=...)"
)
NEW_VERSION_FAILS: Final = "the new version fails in this scenario, also without a journal of the old one"
ORDER: Final = ". Or a fake depends on the order in which the branches of gather call it"


def check_workflow(scenario: Callable[[CrashingSystem], Awaitable[object]], /) -> None:
    """Check that no crash changes the result or the effects of a workflow. Call it from a plain test function.

    The scenario runs without a crash, and then with one crash before or after each commit and each step. Each run has to
    return the same value, apart from the order in lists. No workflow may pause, and no method of an entity may fail.

    With `CrashingSystem.serve_after_crash`, each crash is a deploy. Then each item of the returned value has to agree with
    a run of the old version or of the new one.

    The runs use Trio and virtual time, so steps and fakes have to wait with anyio or Trio. The values of ``self.ctx.now()``,
    ``random()``, ``uuid()`` and ``call_id`` are the same in each run.

    Parameters:
        scenario: an async function that creates its fakes, serves the classes, and drives the workflow. It returns the
            result and the effects, for example in a tuple or a dict. It may also contain assertions.

    Raises:
        WorkflowCheckError: a run differs. The text names the first such crash point, the difference and the likely cause.
        UsageError: the scenario has stored nothing, or an event loop is running.
        Exception: the failure of the run without a crash.

    Examples:
        >>> def test_checkout_survives_crashes() -> None:
        ...     async def scenario(system: CrashingSystem) -> object:
        ...         payments = FakePayments()
        ...         system.serve(Checkout, payments)
        ...         checkout = system.workflow(Checkout, "order-17")
        ...         await checkout.start(Order("piano", 4000))
        ...         return await checkout.result(), payments.charges
        ...
        ...     check_workflow(scenario)
    """
    __tracebackhide__ = True
    check_callable("the scenario", scenario)
    began = float(int(RealEnv().wall_time()))
    first = _Run(scenario, Course(began))
    if first.error is not None:
        raise first.error
    if not first.course.points:
        raise UsageError("the scenario has stored nothing, so there is nothing to check: let it start a workflow")
    with _without_logs():
        _check_crashes(first)


def _check_crashes(first: _Run) -> None:
    __tracebackhide__ = True
    expected = [first]
    for number in range(len(first.course.points)):
        run = _Run(first.scenario, Course(first.course.began, number))
        if number == 0 and first.has_new_version and run.error is None:  # the old version has stored nothing yet
            expected.append(run)
        if run.problems(expected) and not _has_only_other_random_values(run, expected):
            raise _report(run, expected) from run.error


@contextmanager
def _without_logs() -> Generator[None]:
    """Each further run would repeat the lines of the first one, and add those of its crash."""
    logger = logging.getLogger("casty_trio")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(level)


class _Run:
    """Runs a scenario once.

    Attributes:
        observation: the value that it has returned.
        error: its failure, or that of an entity or a workflow.
    """

    def __init__(self, scenario: Scenario, course: Course) -> None:
        self.scenario = scenario
        self.course = course
        self.observation: Observation = {}
        self.error: Exception | None = None
        self.has_new_version = False
        try:
            run_scenario("check_workflow", self._main, 0, trace=False, deadline=DEADLINE, quiet=True)
        except NestedSimulationError:
            raise NestedSimulationError("check_workflow starts event loops itself: call it from a plain function") from None
        except Exception as error:  # noqa: BLE001 - the check reports it
            self.error = error
        except BaseException as error:  # such as `pytest.fail`
            if course.has_crashed:
                error.add_note(f"The node has crashed {course.points[-1].text}")
            raise

    async def _main(self, sim: Simulation) -> None:
        host = sim.host("node")
        async with anyio.create_task_group() as tasks:
            process = Process(host, self.course, tasks)
            await process.start()
            with ActorFailures() as failures:
                failures.allow(Exception)  # the first one becomes the error of the run
                try:
                    value = await self.scenario(CrashingSystem(process))
                    await process.settle()
                    self.observation = observe(value)
                except Exception as error:  # noqa: BLE001 - the check reports it, without the group of the tasks
                    self.error = error
            if failures.seen:
                self.error = failures.seen[0].failure
            self.has_new_version = process.has_new_version
            host.crash()  # faster than a shutdown

    def problems(self, expected: Sequence[_Run]) -> list[str]:
        """Describe how this run differs."""
        if self.error is not None:
            return [describe_error(self.error).splitlines()[0]]
        return differences(self.observation, [each.observation for each in expected])

    def repeated_steps(self, first: _Run) -> dict[tuple[str, str], int]:
        """The attempts that the crash has added, by the title of the step and its call id."""
        added = self.course.attempts - first.course.attempts
        return {step: number for step, number in added.items() if step in first.course.attempts}


def _has_only_other_random_values(run: _Run, expected: Sequence[_Run]) -> bool:
    """A repeated step gets new random values, and may return them. So try again with the expected ones in the repetition."""
    course = run.course
    repeats = {call_id: number for (_, call_id), number in run.repeated_steps(expected[0]).items()}
    if course.drawing_steps.isdisjoint(repeats):
        return False
    return not _Run(run.scenario, Course(course.began, course.crash_at, repeats)).problems(expected)


def _report(run: _Run, expected: Sequence[_Run]) -> WorkflowCheckError:
    first, problems = expected[0], run.problems(expected)
    unrepeatable = _Run(run.scenario, Course(run.course.began)).problems([first])
    if unrepeatable or not run.course.has_crashed:
        title, problems, cause = "two runs without a crash differ", unrepeatable or problems, UNREPEATABLE
    else:
        event = "deploy" if first.has_new_version else "crash"
        title, cause = f"a {event} {run.course.points[-1].text} changes the outcome", _likely_cause(run, first)
        cause += ORDER if first.course.has_branches and run.error is None else ""
    lines = [title, *(f"Difference: {each}" for each in problems), f"Likely cause: {cause}."]
    return WorkflowCheckError("\n".join(lines))


def _likely_cause(run: _Run, first: _Run) -> str:
    if "with other arguments than before" in str(run.error):
        return CHANGED_ARGUMENTS if first.has_new_version else OTHER_ARGUMENTS
    if first.has_new_version and run.course.crash_at == 0:
        return NEW_VERSION_FAILS
    if steps := " or ".join(dict.fromkeys(title for title, _ in run.repeated_steps(first))):
        return f"the step {steps} has run again, and is not idempotent: pass self.ctx.call_id to the service as its key"
    if first.has_new_version:
        return NEW_VERSION
    if types := " or ".join(run.course.points[-1].lost_methods):
        return f"a method of {types} has run again, and is not idempotent: pass self.ctx.call_id to the service as its key"
    return REPLAYED
