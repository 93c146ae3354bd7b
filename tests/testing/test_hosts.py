"""Simulated hosts: crashes, pauses, restarts and wrong clocks, and their effects on other hosts."""

import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress

import anyio
import pytest
import trio
import trio.testing
from anyio.abc import ByteStream
from hypothesis import given, strategies as st

from casty_trio import ActorSystem
from casty_trio.errors import UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, SimulatedEnv, Simulation, simulate

Program = Callable[[SimulatedEnv, str], Awaitable[object]]


async def start_program(sim: Simulation, nursery: trio.Nursery, name: str, program: Program) -> None:
    """Start a program, and wait until it blocks."""
    nursery.start_soon(sim.host(name).run, program)
    await trio.testing.wait_all_tasks_blocked()


def ticker(seen: list[float], every: float = 1.0) -> Program:
    """Records the time at a regular interval."""

    async def tick(env: SimulatedEnv, name: str) -> None:
        while True:
            await trio.sleep(every)
            seen.append(trio.current_time())

    return tick


def echo(streams: list[ByteStream] | None = None) -> Program:
    """Listens under the name of its host, and sends back all received bytes."""

    async def serve(env: SimulatedEnv, name: str) -> None:
        async def reply(stream: ByteStream) -> None:
            if streams is not None:
                streams.append(stream)
            try:
                async for data in stream:
                    await stream.send(data)
            finally:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + 1), suppress(anyio.BrokenResourceError):
                    await stream.send(b"goodbye")
                with trio.CancelScope(shield=True):
                    await stream.aclose()

        listener = await env.listen(name, 1)
        await listener.serve(reply)

    return serve


def test_timers_of_a_paused_host_fire_after_it_is_resumed() -> None:
    """Other hosts are not affected."""

    async def scenario(sim: Simulation) -> None:
        paused: list[float] = []
        other: list[float] = []
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", ticker(paused))
            await start_program(sim, nursery, "b", ticker(other))
            await trio.sleep(2.5)
            sim.host("a").pause()
            sim.host("a").pause()
            assert sim.host("a").paused
            await trio.sleep(5)
            sim.host("a").resume()
            sim.host("a").resume()
            await trio.sleep(1.75)
            nursery.cancel_scope.cancel()
        assert paused == pytest.approx([1, 2, 7.5, 8.5])
        assert other == pytest.approx([1, 2, 3, 4, 5, 6, 7, 8, 9])

    simulate(scenario, 1)


def test_no_task_of_a_paused_host_runs() -> None:
    """This includes tasks that other hosts wake up or start."""

    async def scenario(sim: Simulation) -> None:
        bell, seen = trio.Event(), list[str]()
        nurseries: list[trio.Nursery] = []

        async def program(env: SimulatedEnv, name: str) -> None:
            async with trio.open_nursery() as inner:
                nurseries.append(inner)
                await bell.wait()
                seen.append("rung")
                await trio.sleep_forever()

        async def late() -> None:
            seen.append("late")

        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", program)
            bell.set()
            sim.host("a").pause()
            nurseries[0].start_soon(late)
            await trio.sleep(1)
            assert seen == []
            sim.host("a").resume()
            await trio.sleep(1)
            assert sorted(seen) == ["late", "rung"]
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_paused_host_accepts_connections_and_bytes_up_to_the_window() -> None:
    """The kernel of a paused process does the same. The process gets the bytes when it is resumed."""

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(window=1_000))
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo())
            sim.host("a").pause()
            stream = await sim.env("b").connect("a", 1)
            await stream.send(bytes(1_000))
            with trio.move_on_after(60) as scope:
                await stream.send(b"x")
            assert scope.cancelled_caught
            with trio.move_on_after(60) as scope:
                await stream.receive()
            assert scope.cancelled_caught
            sim.host("a").resume()
            got = bytearray()
            while len(got) < 1_000:
                got += await stream.receive()
            await stream.aclose()
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


@pytest.mark.parametrize("end", ["cancel", "crash", "fail"])
def test_paused_host_can_be_cancelled_or_crashed(end: str) -> None:
    async def scenario(sim: Simulation) -> None:
        seen: list[float] = []
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", ticker(seen))
            sim.host("a").pause()
            await trio.sleep(1)
            if end == "cancel":
                nursery.cancel_scope.cancel()
            elif end == "crash":
                sim.host("a").crash()
                await sim.host("a").wait_ended()
            else:
                raise ValueError("enough")
        assert seen == []

    if end == "fail":
        with pytest.raises(ExceptionGroup, match="nursery") as caught:
            simulate(scenario, 1)
        assert caught.group_contains(ValueError)
    else:
        simulate(scenario, 1)


@pytest.mark.long
@given(st.integers(0, 1_000))
def test_i19_run_with_pauses_depends_only_on_its_seed(seed: int) -> None:
    """I19: although many tasks become due at the same time."""

    async def scenario(sim: Simulation) -> None:
        rng = sim.rng("test")

        async def program(env: SimulatedEnv, name: str) -> None:
            async with trio.open_nursery() as inner:
                for _ in range(5):
                    inner.start_soon(ticker([], 0.25 + rng.random()), env, name)

        async with trio.open_nursery() as nursery:
            for number in range(3):
                await start_program(sim, nursery, f"host-{number}", program)
            for _ in range(10):
                host = sim.host(f"host-{rng.randrange(3)}")
                host.pause()
                await trio.sleep(rng.random() * 3)
                if rng.random() < 0.7:
                    host.resume()
            nursery.cancel_scope.cancel()

    assert simulate(scenario, seed).digest == simulate(scenario, seed).digest


def test_crashed_host_sends_nothing_more() -> None:
    """This includes bytes from ``finally`` blocks and the ends of streams. Bytes sent before the crash still arrive."""

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.5, 0.5), cut=0))
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo())
            stream = await sim.env("b").connect("a", 1)
            await stream.send(b"one")
            await trio.sleep(0.75)  # the reply is on its way
            sim.host("a").crash()
            await sim.host("a").wait_ended()
            assert not sim.host("a").alive
            assert await stream.receive() == b"one"
            with trio.move_on_after(60) as scope:
                await stream.receive()
            assert scope.cancelled_caught
            await stream.send(b"into the void")
            with trio.move_on_after(60) as scope:
                await sim.env("b").connect("a", 1)
            assert scope.cancelled_caught
            await stream.aclose()
        assert sim.network.open_ends() == 0

    simulate(scenario, 1)


def test_machine_of_a_killed_process_resets_and_refuses_connections() -> None:
    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo())
            stream = await sim.env("b").connect("a", 1)
            sim.host("a").crash(reset=True)
            with pytest.raises(ConnectionRefusedError):
                await sim.env("b").connect("a", 1)
            with pytest.raises(anyio.BrokenResourceError):
                await stream.receive()
            await stream.aclose()

    simulate(scenario, 1)


def test_machine_can_be_switched_off_after_its_process_was_killed() -> None:
    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo())
            sim.host("a").crash(reset=True)
            sim.host("a").crash()
            with trio.move_on_after(60) as scope:
                await sim.env("b").connect("a", 1)
            assert scope.cancelled_caught

    simulate(scenario, 1)


@pytest.mark.parametrize("refusing", [False, True])
def test_host_that_is_put_back_accepts_connections_unless_its_process_has_died(refusing: bool) -> None:
    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo())
            sim.network.take_off("a", refusing=refusing)
            await trio.sleep(1)
            sim.network.put_back("a")
            with pytest.raises(ConnectionRefusedError) if refusing else nullcontext():
                async with await sim.env("b").connect("a", 1) as stream:
                    await stream.send(b"x")
                    assert await stream.receive() == b"x"
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_restarted_host_resets_its_old_connections() -> None:
    """The host gets new uids, and accepts new connections. It does not matter how often it was switched off."""

    async def scenario(sim: Simulation) -> None:
        host = sim.host("a")
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo())
            stream, uid = await sim.env("b").connect("a", 1), host.env.uid()
            host.crash()
            host.crash()
            await host.wait_ended()
            await start_program(sim, nursery, "a", echo())
            with pytest.raises(anyio.BrokenResourceError):
                await stream.receive()
            await stream.aclose()
            async with await sim.env("b").connect("a", 1) as fresh:
                await fresh.send(b"x")
                assert await fresh.receive() == b"x"
            assert host.env.uid() != uid
            assert host.starts == 2
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_host_can_crash_while_it_connects_listens_and_sends() -> None:
    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.5, 0.5), window=10))
        seen: list[str] = []

        async def busy(env: SimulatedEnv, name: str) -> None:
            async def dial() -> None:
                await env.connect("b", 2)
                seen.append("dialled")

            async with trio.open_nursery() as nursery:
                stream = await env.connect("b", 1)
                nursery.start_soon(stream.send, bytes(100))
                nursery.start_soon(dial)

        async def hold(env: SimulatedEnv, name: str) -> None:
            async with trio.open_nursery() as nursery:
                for port in (1, 2):
                    listener = await env.listen(name, port)
                    nursery.start_soon(listener.serve, _hold_open)

        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "b", hold)
            await start_program(sim, nursery, "a", busy)
            await trio.sleep(1.6)
            sim.host("a").crash()
            with pytest.raises(OSError, match="is off"):
                await sim.env("a").listen("a", 1)
            await trio.sleep(60)
            assert seen == []
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


async def _hold_open(stream: ByteStream) -> None:
    await trio.sleep_forever()


def test_host_runs_one_program_until_it_ends_or_is_terminated() -> None:
    """`run` raises the error of the program, but returns it if the host has crashed."""

    async def fail(env: SimulatedEnv, name: str) -> None:
        raise ValueError("no")

    async def wait_for_termination(env: SimulatedEnv, name: str) -> None:
        await hosts[0].wait_terminated()

    async def fail_late(env: SimulatedEnv, name: str) -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("too late")

    hosts = []

    async def scenario(sim: Simulation) -> None:
        host = sim.host("a")
        hosts.append(host)
        with pytest.raises(ValueError, match="no"):
            await host.run(fail)
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", wait_for_termination)
            with pytest.raises(UsageError, match=r"wait for its end with wait_ended\(\), also after crash\(\)"):
                await host.run(wait_for_termination)
            await trio.sleep(10)
            assert host.alive
            host.terminate()
            await host.wait_ended()
            await host.wait_ended()
            assert not host.alive
            nursery.start_soon(trio.sleep, 1)
            async with trio.open_nursery() as inner:

                async def crash() -> None:
                    await trio.sleep(1)
                    host.crash()

                inner.start_soon(crash)
                assert str(await host.run(fail_late)) == "too late"
            host.resume()
            host.terminate()

    simulate(scenario, 1)


def test_clocks_of_a_host_can_jump_and_drift() -> None:
    """The monotonic clock can only drift. The time of the scheduler does not change."""

    async def scenario(sim: Simulation) -> None:
        host, right = sim.host("a"), sim.env("b")
        start = right.wall_time()
        await trio.sleep(10)
        host.skew(-3_600)
        assert host.env.wall_time() == start - 3_590
        host.drift(0.05)
        await trio.sleep(100)
        assert math.isclose(host.env.wall_time(), start - 3_590 + 105)
        assert host.env.now() == right.now() == 110
        host.drift(-0.5, monotonic=True)
        await trio.sleep(10)
        assert math.isclose(host.env.now(), 115)
        assert math.isclose(host.env.wall_time(), start - 3_590 + 110)
        assert right.wall_time() == start + 120

    simulate(scenario, 1)


def test_rate_limits_the_bytes_per_second_of_one_direction() -> None:
    """All connections share the rate. Other directions are not affected."""

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0, 0)))
        sim.network.set_conditions(Conditions(delay=(0, 0), rate=10_000), one_way=("b", "a"))
        streams: list[ByteStream] = []
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo(streams))
            times: list[float] = []

            async def exchange_bytes() -> None:
                async with await sim.env("b").connect("a", 1) as stream:
                    await stream.send(bytes(20_000))
                    got = 0
                    while got < 20_000:
                        got += len(await stream.receive())
                times.append(trio.current_time())

            async with trio.open_nursery() as exchanges:
                exchanges.start_soon(exchange_bytes)
                exchanges.start_soon(exchange_bytes)
            assert times == pytest.approx([2, 4], abs=0.01)  # one connection after the other
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_mend_cancels_a_planned_cut() -> None:
    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "a", echo())
            async with await sim.env("b").connect("a", 1) as stream:
                sim.network.cut("b", "a", after=3)
                sim.network.mend()
                await stream.send(b"12345")
                assert await stream.receive()
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_crashed_program_writes_nothing_to_the_store() -> None:
    async def scenario(sim: Simulation) -> int:
        store = MemoryStore()

        async def write_at_end(env: SimulatedEnv, name: str) -> None:
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await store.advance_age(0, 5)

        async with trio.open_nursery() as nursery:
            await start_program(sim, nursery, "node", write_at_end)
            sim.host("node").crash()
        return await store.advance_age(0, 0)

    assert simulate(scenario, seed=1).value == 0


def test_only_the_host_that_has_lost_the_store_misses_it_until_all_faults_end() -> None:
    async def scenario(sim: Simulation) -> list[bool]:
        store = MemoryStore()

        async def reaches(host: str) -> bool:
            with suppress(ConnectionError):
                await sim.host(host).run(lambda env, name: store.read("", "ann"))
                return True
            return False

        end_first, end_second = sim.host("one").lose_store(), sim.host("one").lose_store()
        seen = [await reaches("one"), await reaches("other")]
        end_first()
        seen.append(await reaches("one"))
        end_second()
        return [*seen, await reaches("one")]

    assert simulate(scenario, seed=1).value == [False, True, False, True]


@pytest.mark.parametrize(("crash_at", "expected"), [(0.5, []), (1.25, ["started"]), (2, ["started", "ended"])])
def test_no_shutdown_hook_runs_after_a_crash(crash_at: float, expected: list[str]) -> None:
    seen: list[str] = []

    async def hook() -> None:
        seen.append("started")
        await trio.sleep(0.5)
        seen.append("ended")

    async def program(env: SimulatedEnv, name: str) -> None:
        async with ActorSystem(name, env=env) as system:
            system.on_shutdown("before-leave", hook)
            await trio.sleep(1)

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sim.host("a").run, program)
            await trio.sleep(crash_at)
            sim.host("a").crash()

    simulate(scenario, 1)
    assert seen == expected
