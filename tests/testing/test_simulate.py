"""`simulate`: runs depend only on their seed, always end, and report failures with the seed."""

import random
from collections.abc import Callable
from math import inf
from types import ModuleType

import pytest
import sniffio
import trio
import trio.testing
from hypothesis import given, strategies as st

from casty_trio import ActorSystem, ClusterClient, ClusteredActorSystem
from casty_trio.errors import SettingsError, UsageError
from casty_trio.testing import (
    DeadlockError,
    LivelockError,
    Result,
    Simulation,
    SimulationTimeoutError,
    _simulation as digest,
    _virtual_clock as virtual_clock,
    simulate,
)
from casty_trio.testing._failures import NestedSimulationError, UnsupportedTrioError
from tests.testing.real_and_simulated import accept_one

seeds = st.integers(0, 2**32 - 1)


async def busy(sim: Simulation) -> list[float]:
    """Tasks that run concurrently, draw random numbers, and exchange bytes."""
    order: list[float] = []

    async def worker(name: str) -> None:
        for _ in range(3):
            await trio.sleep(sim.env(name).rng.random())
            order.append(trio.current_time())
            sim.record(name, random.random())

    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(worker, f"worker-{number}")
        async with await sim.env("server").listen("server", 0) as listener:
            port = sim.env("server").local_port(listener)
            async with await sim.env("client").connect("server", port) as client, await accept_one(listener) as server:
                await client.send(b"hello")
                await server.receive(1)
    return order


@given(seeds)
def test_same_seed_gives_the_same_run(seed: int) -> None:
    first, second = simulate(busy, seed, trace=True), simulate(busy, seed, trace=True)
    assert first == second
    assert len(first.trace) == first.steps + 15  # steps and records
    assert simulate(busy, seed).digest == first.digest, "keeping a trace changes nothing"


def test_different_seeds_give_different_runs() -> None:
    results = [simulate(busy, seed) for seed in range(50)]
    assert len({result.digest for result in results}) == 50
    assert len({result.seconds for result in results}) == 50


def test_result_contains_value_time_and_trace() -> None:
    async def scenario(sim: Simulation) -> str:
        await trio.sleep(1000)
        sim.record("done", 1)
        return "value"

    result: Result[str] = simulate(scenario, 5, trace=True)
    assert (result.value, result.seed, result.seconds) == ("value", 5, 1000.0)
    assert "1000.000000000 record 'done', 1" in result.trace


def test_digest_depends_on_recorded_values() -> None:
    def recording(value: object) -> str:
        async def scenario(sim: Simulation) -> None:
            sim.record(value)

        return simulate(scenario, 1).digest

    assert recording("a") == recording("a") != recording("b")


def test_recording_a_memory_address_is_an_error() -> None:
    async def scenario(sim: Simulation) -> None:
        sim.record([object()])

    with pytest.raises(UsageError, match="address"):
        simulate(scenario, 1)


# --- random numbers ---


def test_random_generators_are_independent() -> None:
    def drawn(*purposes: str) -> dict[str, float]:
        async def scenario(sim: Simulation) -> dict[str, float]:
            return {purpose: sim.rng(purpose).random() for purpose in purposes}

        return simulate(scenario, 3).value

    one, other = drawn("a", "b", "c"), drawn("c", "a")
    assert one["a"] == other["a"] != one["b"] != one["c"] == other["c"]


def test_each_host_has_its_own_random_numbers() -> None:
    async def scenario(sim: Simulation) -> None:
        one, other = sim.env("one"), sim.env("other")
        assert sim.env("one") is one
        assert one.token(16) != other.token(16) != one.token(16)
        assert one.uid() != one.uid()
        assert one.rng.random() != other.rng.random()

    simulate(scenario, 1)


# --- failures ---


def test_failure_is_raised_unchanged_with_a_note_about_the_seed(capsys: pytest.CaptureFixture[str]) -> None:
    error = KeyError("mine")

    async def scenario(sim: Simulation) -> None:
        await trio.sleep(2)
        raise error

    with pytest.raises(KeyError) as caught:
        simulate(scenario, 4711, trace=True)
    assert caught.value is error
    (note,) = error.__notes__
    assert "scenario, seed=4711) failed at 2.000000 virtual seconds" in note
    output = capsys.readouterr().err
    assert note in output
    assert "2.000000000 task" in output, "with a trace, its end is shown"


def test_exception_group_is_raised_unchanged() -> None:
    async def fail() -> None:
        raise ValueError("in a child")

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)

    with pytest.raises(ExceptionGroup) as caught:
        simulate(scenario, 1)
    assert [type(error) for error in caught.value.exceptions] == [ValueError]


def test_run_fails_after_its_deadline() -> None:
    async def scenario(sim: Simulation) -> None:
        for _ in range(1_000):
            await trio.sleep(7)

    with pytest.raises(SimulationTimeoutError, match="not done after 100 virtual seconds") as caught:
        simulate(scenario, 1, deadline=100)
    assert "in test_run_fails_after_its_deadline.<locals>.scenario" in caught.value.__notes__[0]


def test_run_may_end_exactly_at_its_deadline() -> None:
    async def scenario(sim: Simulation) -> float:
        await trio.sleep(100)
        return trio.current_time()

    assert simulate(scenario, 1, deadline=100).value == 100


def test_infinite_deadline_is_refused() -> None:
    """Without a deadline, a deadlock would never be detected."""
    with pytest.raises(SettingsError, match="deadline"):
        simulate(busy, 1, deadline=inf)


def test_deadlock_error_lists_where_tasks_wait() -> None:
    async def wait_forever() -> None:
        await trio.Event().wait()

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_forever)
            await trio.sleep(3)

    with pytest.raises(DeadlockError, match=r"since 3\.000000 s") as caught:
        simulate(scenario, 1)
    assert "wait_forever" in caught.value.__notes__[0]


def test_deadlock_error_has_clean_up_error_as_cause() -> None:
    async def scenario(sim: Simulation) -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise RuntimeError("clean-up failed")

    with pytest.raises(DeadlockError) as caught:
        simulate(scenario, 1)
    assert isinstance(caught.value.__cause__, RuntimeError)


def test_endless_loop_without_virtual_time_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest, "STEPS_PER_INSTANT", 1_000)

    async def scenario(sim: Simulation) -> None:
        await trio.sleep(1)
        while True:
            await trio.lowlevel.checkpoint()

    with pytest.raises(LivelockError, match=r"at 1\.000000 s.* These tasks run: .*_Run.main"):
        simulate(scenario, 1)


# --- event loops and global state ---


async def test_simulate_cannot_run_in_an_async_test() -> None:
    with pytest.raises(NestedSimulationError, match="plain function"):
        simulate(busy, 1)


@pytest.mark.anyio
async def test_simulate_cannot_run_in_other_event_loops(anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    with pytest.raises(NestedSimulationError):
        simulate(busy, 1)


@pytest.mark.parametrize(
    "create",
    [
        lambda: ActorSystem("test"),
        lambda: ClusteredActorSystem("test", "127.0.0.1", 0, "node-1"),
        lambda: ClusterClient([("127.0.0.1", 1)], "test"),
    ],
)
def test_system_or_client_without_a_simulated_env_is_refused(create: Callable[[], object]) -> None:
    async def scenario(sim: Simulation) -> None:
        create()

    with pytest.raises(UsageError, match=r"such as env=sim\.env\('node-1'\)"):
        simulate(scenario, seed=1)


def test_global_random_state_and_scheduler_are_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(virtual_clock.SCHEDULER, virtual_clock.FLAG, False)
    generator = virtual_clock.scheduler_generator(virtual_clock.SCHEDULER)
    random.random()  # a state that differs from the one after a simulation
    states = generator.getstate(), random.getstate()

    async def fail(sim: Simulation) -> None:
        assert getattr(virtual_clock.SCHEDULER, virtual_clock.FLAG)
        raise KeyError

    simulate(busy, 1)
    with pytest.raises(KeyError):
        simulate(fail, 1)
    assert not getattr(virtual_clock.SCHEDULER, virtual_clock.FLAG)
    assert (generator.getstate(), random.getstate()) == states


@pytest.mark.parametrize("missing", [virtual_clock.FLAG, virtual_clock.GENERATOR, "unrolled_run"])
def test_unsupported_trio_version_is_refused(missing: str) -> None:
    changed = ModuleType("trio._core._run")
    changed.__dict__.update(vars(virtual_clock.SCHEDULER))
    delattr(changed, missing)
    with pytest.raises(UnsupportedTrioError, match=r"known to work with trio 0\.32"):
        virtual_clock.scheduler_generator(changed)


def test_waiting_until_all_tasks_block_takes_no_virtual_time() -> None:
    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep, 5)
            await trio.testing.wait_all_tasks_blocked()
            assert trio.current_time() == 0
        assert trio.current_time() == 5

    simulate(scenario, 1)


def test_run_sync_soon_is_called_before_time_passes() -> None:
    async def scenario(sim: Simulation) -> None:
        called: list[float] = []
        trio.lowlevel.current_trio_token().run_sync_soon(lambda: called.append(trio.current_time()))
        await trio.sleep(5)
        assert called == [0]

    simulate(scenario, 1)
