"""The bench and its observer: plans, reports of failures, and each invariant, which must detect its violation."""

import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

import pytest
import trio

from casty_trio import ActorSystem, Behaviors
from casty_trio._base.interfaces.events import NodeGone
from casty_trio.events import DeadLetter, Event, LinkLost
from casty_trio.testing import SimulatedEnv, Simulation, TestProbe, simulate
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.faults import Crash, Kill, Leave, Pause
from tests.helpers.fault_plans.nodes import NodeFailedError
from tests.helpers.fault_plans.observer import Invariant, InvariantError, Life
from tests.helpers.fault_plans.plan import Knobs, Plan, Swarm
from tests.helpers.fault_plans.runner import Bench, run_plan
from tests.helpers.fault_plans.shrinking import shrink
from tests.helpers.run_results import silence
from tests.sim import invariants
from tests.sim.invariants import AsksEnd, Conservation, Liveness, MessageOrder, QueueLimits, WatchesEnd
from tests.sim.memberships import Convergence, ObservedView, Suspicions
from tests.testing.links import links
from tests.testing.stories import A, B, C, Story, assert_violation, equal_views, run_story

ROOT = Path(__file__).parents[3]
SMALL = Plan(1, nodes=3, length=30, calm=10)


class Downed(Exception):  # noqa: N818 - named like the event that it simulates
    """An error that a scenario expects."""


def test_node_is_restarted_after_an_expected_error() -> None:
    """The restart takes place after `revive` seconds. The report contains the error."""

    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, SMALL)
        bench.expected = (Downed,)
        starts: list[tuple[str, float]] = []

        async def node(env: SimulatedEnv, name: str) -> None:
            starts.append((name, trio.current_time()))
            if name == A and trio.current_time() == 0:
                await trio.sleep(10)
                raise Downed("by the others")
            await bench.told_to_leave(name)

        await bench.run(lambda bench: node)
        assert sorted(starts) == [(A, 0.0), (A, 13.0), (B, 0.0), (C, 0.0)]
        first, *rest = bench.report().endings
        assert (first.node, first.at, first.how, str(first.error)) == (A, 10.0, "raised", "by the others")
        assert [ending.how for ending in rest] == ["left"] * 3

    simulate(scenario, 1)


@pytest.mark.parametrize("fault", [Crash, Kill, Leave])
def test_fault_at_a_node_that_is_down_does_not_prevent_its_restart(fault: Any) -> None:
    starts: list[float] = []

    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, replace(SMALL, steps=(fault(11, A, 1.0),)))
        bench.expected = (Downed,)

        async def node(env: SimulatedEnv, name: str) -> None:
            if name == A:
                starts.append(trio.current_time())
                if len(starts) == 1:
                    await trio.sleep(10)
                    raise Downed("by the others")
            await bench.told_to_leave(name)

        await bench.run(lambda bench: node)

    simulate(scenario, 1)
    assert starts == [0.0, 13.0]


def test_unexpected_error_of_a_node_fails_the_run() -> None:
    """The notes of the exception contain the plan and the last events. The error of the node is the cause."""

    def setup(bench: Bench) -> Any:
        async def node(env: SimulatedEnv, name: str) -> None:
            await trio.sleep(5 if name == B else inf)
            raise KeyError("oops")

        return node

    with pytest.raises(NodeFailedError, match=r"the program of node-2 failed at 5\.0+ s: KeyError: 'oops'") as caught:
        run_plan(setup, Plan(1, nodes=3, steps=(Crash(2, A),), length=10))
    assert isinstance(caught.value.__cause__, KeyError)
    events, call = caught.value.__notes__
    assert "Plan(seed=1, nodes=3" in call
    lines = [line for line in events.splitlines() if "crashed" in line or "Crash(at=2" in line or "raised" in line]
    assert [line.split(" ")[0] for line in lines] == ["2.000000", "2.000000", "2.000000", "5.000000"]


def test_error_of_a_cancelled_program_does_not_hide_the_failure() -> None:
    async def node(env: SimulatedEnv, name: str) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            try:
                await trio.sleep_forever()
            finally:
                raise Downed(name)

    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, SMALL)
        failure = InvariantError("I0 test", A, 5.0, "it was broken")

        async def break_it() -> None:
            await trio.sleep(5)
            bench.fail(failure)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(break_it)
            with pytest.raises(InvariantError, match="it was broken") as info:
                await bench.run(lambda bench: node)
        assert info.value is failure
        assert isinstance(failure.__cause__, ExceptionGroup)

    simulate(scenario, 1)


def test_failure_keeps_its_cause_if_cancelled_programs_raise_errors() -> None:
    def setup(bench: Bench) -> Any:
        async def node(env: SimulatedEnv, name: str) -> None:
            if name == B:
                raise KeyError("oops")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep_forever)
                try:
                    await trio.sleep_forever()
                finally:
                    raise Downed(name)

        return node

    with pytest.raises(NodeFailedError) as caught:
        run_plan(setup, SMALL)
    assert isinstance(caught.value.__cause__, KeyError)


def test_exception_of_the_body_leaves_the_block_of_the_nodes_unchanged() -> None:
    """L12."""

    async def node(env: SimulatedEnv, name: str) -> None:
        await trio.sleep_forever()

    async def scenario(sim: Simulation) -> None:
        with pytest.raises(KeyError):
            async with Bench(sim, SMALL).nodes(node):
                raise KeyError

    simulate(scenario, 1)


def test_error_of_an_invariant_fails_the_run_but_not_the_observed_program() -> None:
    """The call that has published the event returns."""

    class Broken(Invariant):
        def on_event(self, life: Life, event: Event) -> None:
            assert not isinstance(event, DeadLetter), "it is broken"

    def setup(bench: Bench) -> Any:
        bench.observer.add(Broken())

        async def node(env: SimulatedEnv, name: str) -> None:
            async with ActorSystem("bench", env=env) as system:
                bench.observer.attach(name, system)
                system.dead_letters.tell("a letter")
                undisturbed.append(name)
                await bench.told_to_leave(name)

        return node

    undisturbed: list[str] = []
    with pytest.raises(AssertionError, match="it is broken"):
        run_plan(setup, SMALL)
    assert undisturbed


def test_invariant_can_ask_actors_when_the_cluster_is_at_rest() -> None:
    class Asks(Invariant):
        async def at_rest(self) -> None:
            system = self.observer.living()[0].system
            reply = await system.ask(system.spawn(Behaviors.receive(lambda ctx, reply_to: reply_to.tell(1))), lambda r: r)
            self.fail(f"the reply is {reply}")

    def setup(bench: Bench) -> Any:
        bench.observer.add(Asks())

        async def node(env: SimulatedEnv, name: str) -> None:
            async with ActorSystem("bench", env=env) as system:
                bench.observer.attach(name, system)
                await bench.told_to_leave(name)

        return node

    with pytest.raises(InvariantError, match="the reply is 1"):
        run_plan(setup, SMALL)


def test_error_of_a_crashed_node_is_only_reported() -> None:
    """It does not fail the run."""

    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, Plan(1, nodes=1, steps=(Crash(5, A),), length=10, calm=1))

        async def node(env: SimulatedEnv, name: str) -> None:
            try:
                await bench.told_to_leave(name)
            except trio.Cancelled:
                raise ValueError("in the ruins") from None

        await bench.run(lambda bench: node)
        assert [(each.how, str(each.error)) for each in bench.report().endings] == [
            ("crashed", "in the ruins"),
            ("left", "None"),
        ]

    simulate(scenario, 1)


def test_leaving_node_must_end_and_close_its_connections() -> None:
    """I15: no task or connection of the node remains."""

    def stubborn(bench: Bench) -> Any:
        async def node(env: SimulatedEnv, name: str) -> None:
            await trio.sleep_forever()

        return node

    with pytest.raises(InvariantError, match=r"I15 no orphans: 101.*told to leave, and still there after 60 s"):
        run_plan(stubborn, SMALL)

    def leaking(bench: Bench) -> Any:
        kept: list[Any] = []

        async def node(env: SimulatedEnv, name: str) -> None:
            listener = await env.listen(name, 1)
            kept.append((listener, await env.connect(name, 1)))
            await bench.told_to_leave(name)

        return node

    with pytest.raises(InvariantError, match="connections are left"):
        run_plan(leaking, SMALL)


def test_knobs_set_network_delays_and_stagger_the_starts() -> None:
    async def scenario(sim: Simulation) -> list[float]:
        bench = Bench(sim, Plan(1, nodes=5, length=30, knobs=Knobs(delay=(1.0, 1.0), stagger=5.0)))
        starts: list[float] = []

        async def node(env: SimulatedEnv, name: str) -> None:
            starts.append(trio.current_time())
            await env.listen(name, 1)
            if len(starts) == 5:
                before = trio.current_time()
                await env.connect(A, 1)
                assert trio.current_time() - before == (2.0 if name != A else pytest.approx(0, abs=0.1))
            await trio.sleep_forever()

        async with bench.nodes(node):
            await trio.sleep(30)
        return starts

    starts = simulate(scenario, 1).value
    assert len(set(starts)) == 5
    assert 5 < starts[-1] < 20


# --- Invariants ------------------------------------------------------------------------------------------------------------


def test_i3_repeated_or_reordered_message_is_a_violation() -> None:
    """Messages handled by a crashed node do not count."""

    async def twice(bench: Bench) -> None:
        order = bench.observer.add(MessageOrder())
        for number in (1, 3, 7):
            order.handled(1, "cart", number, A)
        order.handled(2, "cart", 1, A)
        order.handled(1, "other", 1, A)
        order.handled(1, "cart", 7, B)

    assert_violation("I3 order: node-2, 1.000000 s: cart handles number 7 of sender 1 after number 7", story=twice)

    async def crashed(bench: Bench) -> None:
        order = bench.observer.add(MessageOrder())
        order.handled(1, "cart", 7, A)
        await trio.sleep(2)
        order.handled(1, "cart", 7, A)

    assert run_story(Crash(2, A), story=crashed).faults["Crash"] == 1


class Stamped:
    def __init__(self, stamp: object) -> None:
        self.stamp = stamp


def test_i5_lost_message_without_a_report_is_a_violation() -> None:
    """A message may be handled, become a dead letter, or be lost in a crash or with a connection."""

    async def send_and_report(bench: Bench) -> None:
        conservation = bench.observer.add(Conservation())
        one, two = bench.observer.life_of(A), bench.observer.life_of(B)
        assert one is not None
        assert two is not None
        for number in range(5):
            conservation.message_sent(number, one, B)
        conservation.message_sent(5, two, A)
        conservation.handled(0, B)
        one.runtime.publish(DeadLetter, Stamped(1), one.system.dead_letters, "full")
        one.runtime.publish(LinkLost, C, C, 1, 10, "reset")
        one.runtime.publish(LinkLost, B, B, 1, 0, "reset")
        observed.append(conservation)

    observed: list[Conservation] = []
    run_story(Kill(3, B, 1.0), story=send_and_report)
    assert observed[0].ends == {"handled": 1, "dead letters": 1, "lost in crashes": 4, "lost on links": 0}
    assert_violation("lost without a report", story=send_and_report)

    async def report_lost_links(bench: Bench) -> None:
        await send_and_report(bench)
        for one, other in ((A, B), (B, A)):
            life = bench.observer.life_of(one)
            assert life is not None
            life.runtime.publish(LinkLost, other, other, 1, 100, "reset")

    run_story(story=report_lost_links)
    assert observed[-1].ends == {"handled": 1, "dead letters": 1, "lost in crashes": 0, "lost on links": 4}


def test_i7_ask_that_exceeds_its_deadline_is_a_violation() -> None:
    """An ask may end later if its node was paused. Asks of a crashed node do not count."""

    async def late(bench: Bench) -> None:
        asks = bench.observer.add(AsksEnd())
        ask = asks.started(A, 2.0)
        assert (asks.in_flight_of(A), asks.in_flight_of(B)) == (1, 0)
        await trio.sleep(2.1)
        asks.ended(ask, has_reply=True)

    assert_violation("an ask ended 0.100000 s after its deadline", story=late)
    run_story(Crash(2, A), story=late)

    async def paused(bench: Bench) -> None:
        asks = bench.observer.add(AsksEnd())
        ask = asks.started(A, 2.0)
        await trio.sleep_until(5.000_000_5)
        asks.ended(ask, has_reply=False)

    run_story(Pause(2, A, 3.0), story=paused)
    assert_violation("an ask is open 2.000000 s after its deadline", Pause(2, A, 2.9), story=paused)

    async def never(bench: Bench) -> None:
        bench.observer.add(AsksEnd()).started(A, 2.0)

    assert_violation("an ask is open", story=never)


def test_i7_watch_without_exactly_one_notification_is_a_violation() -> None:
    """A notification about a running actor is a violation too, unless its node was declared gone."""

    def story(*notified: float, gone: bool = False) -> Story:
        async def watch(bench: Bench) -> None:
            watches = bench.observer.add(WatchesEnd())
            one, two = bench.observer.life_of(A), bench.observer.life_of(B)
            assert one is not None
            assert two is not None
            watch_id = watches.started(one, two.uid)
            for moment in notified:
                await trio.sleep_until(moment)
                if gone:
                    one.runtime.publish(NodeGone, B, B, 1, two.uid, "silence")
                watches.notified(watch_id, "it ended")

        return watch

    crash = Crash(5, B, 5.0)
    run_story(crash, story=story(7))
    assert_violation("was notified of its end twice", crash, story=story(7, 8))
    assert_violation("never notified of the end of node-2", crash, story=story())
    assert_violation("notified of the end of node-2, which was running", story=story(7))
    run_story(story=story(7, gone=True))
    run_story(Leave(9, B, 1.0), story=story(7))
    run_story(Crash(6, A, 1.0), story=story(7))
    run_story(story=story())


def test_i8_views_that_differ_too_long_are_a_violation() -> None:
    """The views must also remain equal. The report contains the longest time."""

    def story(views: Callable[[Bench], dict[str, object]], within: float = 5.0) -> Story:
        async def converge(bench: Bench) -> None:
            bench.observer.add(Convergence(lambda: views(bench), within))

        return converge

    def after(seconds: float) -> Callable[[Bench], dict[str, object]]:
        return lambda bench: {name: name if trio.current_time() < 30 + seconds else "one" for name in bench.names}

    assert run_story(story=story(after(3.5))).report().figures == {"convergence": 4.0}
    assert_violation("I8 convergence: 36.000000 s: 6 s after the last fault the nodes see", story=story(after(7)))
    assert_violation("the nodes see: {'node-1': 1}", story=story(lambda bench: {A: 1}))
    assert_violation("10 s after the last fault", story=story(after(20), within=50.0))
    assert_violation("the nodes see: {}", story=story(lambda bench: {}))


def test_i9_suspicion_between_connected_nodes_is_a_violation() -> None:
    """A suspicion is allowed during a pause, a crash or a network fault, and for a while afterwards."""

    def story(moment: float) -> Story:
        async def suspect(bench: Bench) -> None:
            suspicions = bench.observer.add(Suspicions(memory=8.0))
            await trio.sleep_until(moment)
            suspicions.suspected(A, B, "silence")
            assert suspicions.report() == {"suspicions": 1}

        return suspect

    assert_violation(
        "I9 accuracy: node-1, 12.000000 s: it suspects node-2, and they were connected for 12.0 s", story=story(12)
    )
    for step in (
        Pause(10, A, 1.5),
        Pause(10, B, 2.0),
        Crash(10, B, 2.0),
        faults.OneWay(10, A, B, 2.0),
        faults.OneWay(10, B, A, 2.0),
        faults.Slow(10, A, B, (1.0, 1.0), seconds=2.0),
    ):
        run_story(step, story=story(11))
        run_story(step, story=story(19))
        assert_violation("I9", step, story=story(21))

    async def gone(bench: Bench) -> None:
        bench.observer.add(Suspicions(memory=0.5))
        one, two = bench.observer.life_of(A), bench.observer.life_of(B)
        assert one is not None
        assert two is not None
        one.runtime.publish(NodeGone, B, B, 1, 12345, "of another start")
        one.runtime.publish(NodeGone, B, B, 1, two.uid, "silence")

    assert_violation("silence", story=gone)


def test_c2_c4_inconsistent_views_of_the_members_are_a_violation() -> None:
    """No member leads or is up without a cluster, removed members never return, there is one leader, and all running nodes
    are up.
    """
    run_story(story=equal_views())
    run_story(Kill(5, B, 2.0), story=equal_views())
    assert_violation(
        "is in no cluster, and sees", story=equal_views(change=lambda node, view, uid: ObservedView(view.members))
    )
    assert_violation(
        "is in no cluster, and sees", story=equal_views(change=lambda node, view, uid: ObservedView((), leader=1))
    )
    assert_violation(
        "regards itself as the leader, and so does",
        story=equal_views(change=lambda node, view, uid: ObservedView(view.members, uid, 7)),
    )

    def flapping(node: str, view: ObservedView, uid: int) -> ObservedView:
        there = trio.current_time() < 4 or trio.current_time() > 6
        return view if there else ObservedView(view.members[:-1], view.leader, 7)

    assert_violation("and sees it again", story=equal_views(change=flapping))

    def joining(node: str, view: ObservedView, uid: int) -> ObservedView:
        return ObservedView((*view.members[:-1], (view.members[-1][0], "joining")), view.leader, 7)

    assert_violation("up, and", story=equal_views(change=joining))


def test_l4_wrong_counts_and_i16_long_queues_are_violations() -> None:
    async def grow(bench: Bench) -> None:
        bench.observer.add(QueueLimits(mailboxes=10))
        life = bench.observer.life_of(A)
        assert life is not None
        probe: TestProbe[int] = TestProbe(life.system)
        ref = life.system.spawn(Behaviors.receive(_wait_long))
        await trio.sleep(0.5)  # the invariants are checked at each full second
        for number in range(13):
            ref.tell(number)
        await trio.sleep(5)
        await probe.expect_none()

    assert_violation("I16 bounds: node-1, 2.000000 s: mailboxes: 12 wait, and at most 10 may", story=grow)

    async def falsify_counts(bench: Bench) -> None:
        bench.observer.add(invariants.MessageCounts())
        life = bench.observer.life_of(A)
        assert life is not None
        await trio.sleep(0.5)
        life.runtime._retired_sent += 1

    assert_violation("L4 message counts: node-1, 2.000000 s: the counts do not add up", story=falsify_counts)


async def _wait_long(ctx: Any, message: int) -> None:
    await trio.sleep(3)


def test_i18_missing_reply_after_the_last_fault_is_a_violation() -> None:
    """Each node must get a reply from each other node."""

    def story(*pairs: tuple[str, str]) -> Story:
        async def reply(bench: Bench) -> None:
            liveness = bench.observer.add(Liveness(within=5.0))
            liveness.got_reply(B, C, trio.current_time())
            await trio.sleep_until(33)
            for one, other in pairs:
                liveness.got_reply(one, other, 31.0)

        return reply

    pairs = [(one, other) for one in (A, B, C) for other in (A, B, C) if one != other]
    assert run_story(story=story(*pairs)).report().figures == {"liveness": 3.0}
    assert_violation("6 s after the last fault no reply has come to node-3 from node-2", story=story(*pairs[:-1]))
    assert_violation("no reply has come to anybody", story=story())


def setup_without_a_program(bench: Bench) -> Any:
    raise LookupError("no program")


def test_note_of_a_failed_plan_names_the_call_that_repeats_it() -> None:
    with pytest.raises(LookupError) as caught:
        run_plan(setup_without_a_program, SMALL)
    call = f"run_plan(setup_without_a_program, {SMALL})"
    assert caught.value.__notes__ == [f"{call} failed at 0.000000 virtual seconds; the same call repeats it"]


# --- Smaller plans and replayed runs ---------------------------------------------------------------------------------------


def nodes_that_fail_when_paused(bench: Bench) -> Any:
    """Nodes whose program fails when node-2 is paused for more than a second."""

    async def node(env: SimulatedEnv, name: str) -> None:
        before = trio.current_time()
        while True:
            with trio.move_on_after(0.5):
                await bench.told_to_leave(name)
                return
            if name == B and trio.current_time() > before + 1.5:
                raise TimeoutError("where am I?")
            before = trio.current_time()

    return node


@silence()
def test_shrink_finds_the_smallest_plan_with_the_same_failure() -> None:
    plans = [Swarm().plan(seed) for seed in range(200)]
    pauses = [(plan, step) for plan in plans for step in plan.steps if isinstance(step, Pause) and step.node == B]
    plan = next(plan for plan, pause in pauses if pause.seconds > 3)
    smallest = shrink(nodes_that_fail_when_paused, plan)
    assert [step.kind for step in smallest.steps] == ["Pause"]
    assert smallest.nodes == 3


@pytest.mark.long
def test_i19_seed_gives_the_same_run_in_every_process() -> None:
    """I19: the processes have different hash seeds and memory addresses."""
    outputs = [
        subprocess.run(
            [sys.executable, "-c", RUN_WITH_RANDOM_ADDRESSES],
            env={"PYTHONHASHSEED": str(number), "PYTHONPATH": str(ROOT)},
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=100,
            check=True,
        ).stdout
        for number in (1, 2, 3)
    ]
    assert outputs[0] == outputs[1] == outputs[2]
    assert "Pause" in outputs[0]


RUN_WITH_RANDOM_ADDRESSES = """
import random
junk = [bytearray(random.randrange(16, 3_000)) for _ in range(20_000)]
random.shuffle(junk)
del junk[::2]
from tests.helpers.fault_plans.plan import Swarm
from tests.helpers.fault_plans.runner import run_plan
from tests.sim.clustered import clustered_with_crashes
report = run_plan(clustered_with_crashes, Swarm().plan(8))
print(report.digest, report.faults)
"""
"""Random memory addresses, because Trio keeps tasks in sets that are ordered by them."""


@pytest.mark.long
@pytest.mark.parametrize("seed", [2, 12])
def test_invariants_hold_under_faults(seed: int) -> None:
    report = run_plan(links, Swarm().plan(seed))
    figures = report.figures
    assert figures["handled"] > 1_000
    assert figures["replies"] > 1_000
    assert figures["watches notified"] > 5
    assert figures["liveness"] < 25
    assert report.faults["Heal"] == 1
    assert figures["told"] == sum(figures[end] for end in ("handled", "dead letters", "lost in crashes", "lost on links"))
