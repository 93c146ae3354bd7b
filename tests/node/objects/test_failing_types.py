"""An `Actor` that continues after its failures still has the metrics of the alert, and is a problem in ``top``."""

import anyio
import pytest

from casty_trio import Behavior, Behaviors, Call
from casty_trio._monitoring.problem_detection import find_problems
from casty_trio.testing import Simulation, simulate
from tests.actors.objects.desks import Desk, outcomes, read
from tests.node.objects.places import desk_of
from tests.node.test_planned_stop_on_both_loops import node


class TimedDesk(Desk):
    def __init__(self, error: str) -> None:
        super().__init__()
        for number in range(5 if error else 0):
            self.ctx.schedule(str(number), number, self.ordinary, 0, 0, error)


def after_five_calls(kind: str, error: str) -> tuple[float, list[tuple[str, bool]]]:
    """The share that the alert computes, and the subject of each problem with whether it is severe."""

    def new_desk(entity_id: str) -> Behavior[Call[TimedDesk]]:
        return Behaviors.of(TimedDesk, error if kind == "timer" else "")

    async def scenario(sim: Simulation) -> tuple[float, list[tuple[str, bool]]]:
        async with node(sim, "a") as a:
            a.spawn(Behaviors.sharded(new_desk, num_shards=1), "desks")
            desk = desk_of(a)
            await desk.ordinary()
            for _ in range(5):
                if kind == "told":
                    a.tell(desk.ordinary, error=error)
                elif kind == "stream":
                    await outcomes(read(a, desk.count, 1, 0, error))
                elif kind != "timer":
                    await outcomes((desk.work if kind == "reentrant" else desk.ordinary)(error=error))
            await anyio.sleep(5)
            [report] = [each for each in a.report().types if each.name == "desks"]
            problems = find_problems(await a.inspector.cluster(), await a.inspector.top())
            return report.failures / report.handled, [(each.subject, each.is_severe) for each in problems]

    return simulate(scenario, seed=1).value


@pytest.mark.parametrize("kind", ["awaited", "told", "timer", "reentrant", "stream"])
def test_calls_that_keep_failing_count_for_the_alert_and_are_a_severe_problem(kind: str) -> None:
    assert after_five_calls(kind, "bug") == (5 / 6, [("desks/ann", True)])


@pytest.mark.parametrize("kind", ["awaited", "told", "timer", "reentrant", "stream"])
def test_application_errors_neither_count_for_the_alert_nor_are_a_problem(kind: str) -> None:
    assert after_five_calls(kind, "refusal") == (0, [])
