"""K5: a client takes the next contact while the leaving one still brings the replies to its open calls."""

from collections.abc import Awaitable, Callable

import anyio
import pytest
import trio

from casty_trio import Actor, ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, reentrant
from casty_trio.errors import OutcomeUnknownError
from casty_trio.events import Disconnected
from casty_trio.settings import ReceptionistSettings, Settings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, SimulatedEnv, Simulation, simulate

type Program = Callable[[Simulation, ClusterClient, trio.Nursery], Awaitable[None]]


class Board(Actor):
    def __init__(self) -> None:
        self._numbers: list[int] = []
        self._waiting = 0

    async def add(self, number: int) -> None:
        self._numbers.append(number)

    async def numbers(self) -> list[int]:
        return self._numbers

    async def waiting(self) -> int:
        return self._waiting

    @reentrant
    async def wait(self, seconds: float) -> str:
        self._waiting += 1
        try:
            await trio.sleep(seconds)
        finally:
            self._waiting -= 1
        return "done"

    @reentrant
    async def call_back(self, ref: ActorRef[ActorRef[str]], seconds: float) -> str:
        await trio.sleep(seconds)
        return await self.ctx.ask(ref, lambda reply_to: reply_to)


def run(program: Program, *, runs_on: bool = False) -> dict[str, float]:
    """Run ``program`` in a client that reaches `Board` through front1. Returns how long each leave has taken."""
    leaves: dict[str, float] = {}

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        settings = Settings(receptionist=ReceptionistSettings(role="front"))

        async def run_node(env: SimulatedEnv, name: str) -> None:
            roles = [name.rstrip("123")]
            async with ClusteredActorSystem("shop", name, 1, env=env, store=store, roles=roles, settings=settings) as node:
                node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Board, role="back")))
                await sim.host(name).wait_terminated()
                started = trio.current_time()
                await node.leave()
                leaves[name] = trio.current_time() - started
                if runs_on:
                    await trio.sleep_forever()

        sim.network.set_conditions(Conditions(delay=(0.001, 0.01)))
        async with trio.open_nursery() as hosts:
            for name in ("back", "front1"):
                hosts.start_soon(sim.host(name).run, run_node)
                await trio.sleep(1)
            async with ClusterClient(system_name="shop", store=store, env=sim.env("web")) as client:
                hosts.start_soon(sim.host("front2").run, run_node)
                await trio.sleep(2)
                async with trio.open_nursery() as tasks:
                    await program(sim, client, tasks)
            await trio.sleep(2)
            hosts.cancel_scope.cancel()

    simulate(scenario, seed=1)
    return leaves


def board(client: ClusterClient, call_timeout: float = 100) -> Board:
    return client.proxy(Board, call_timeout=call_timeout)


async def stop_contact(sim: Simulation) -> None:
    await trio.sleep(0.1)
    sim.host("front1").terminate()


def test_slow_call_gets_its_reply_and_holds_up_no_other_message() -> None:
    """K5."""

    async def program(sim: Simulation, client: ClusterClient, tasks: trio.Nursery) -> None:
        async def send_others() -> None:
            await stop_contact(sim)
            for number in range(0, 60, 2):
                client.tell(board(client).add, number)
                await board(client, call_timeout=1).add(number + 1)

        tasks.start_soon(send_others)
        assert await board(client).wait(8) == "done"
        assert await board(client).numbers() == list(range(60))
        assert client.statistics().connections == 2

    assert run(program)["front1"] < 9


@pytest.mark.anyio
async def test_reply_passes_through_the_previous_contact_on_real_sockets() -> None:
    started, released = anyio.Event(), anyio.Event()

    class Gate(Actor):
        @reentrant
        async def wait(self) -> str:
            started.set()
            await released.wait()
            return "done"

        async def open(self) -> None:
            released.set()

    async def leave_and_open() -> None:
        await started.wait()
        async with client.events(Disconnected) as ends:
            tasks.start_soon(contact.leave)
            await anext(ends)
        await client.proxy(Gate).open()

    async with (
        ClusteredActorSystem("shop", "127.0.0.1", 0) as host,
        ClusteredActorSystem("shop", "127.0.0.1", 0, seed_nodes=[host.self_node.address]) as contact,
    ):
        await contact.wait_for(2)
        for node in (host, contact):
            node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Gate)))
        async with ClusterClient([contact.self_node.address], "shop") as client, anyio.create_task_group() as tasks:
            tasks.start_soon(leave_and_open)
            assert await client.proxy(Gate, call_timeout=30).wait() == "done"


def test_cancellation_reaches_the_method_through_the_previous_contact() -> None:
    async def program(sim: Simulation, client: ClusterClient, tasks: trio.Nursery) -> None:
        tasks.start_soon(stop_contact, sim)
        with trio.move_on_after(3):
            await board(client).wait(60)
        await trio.sleep(0.2)
        assert await board(client).waiting() == 0

    assert run(program)["front1"] < 4


def test_open_call_can_still_ask_an_actor_of_the_client() -> None:
    async def reply(ctx: object, reply_to: ActorRef[str]) -> None:
        reply_to.tell("here")

    async def program(sim: Simulation, client: ClusterClient, tasks: trio.Nursery) -> None:
        tasks.start_soon(stop_contact, sim)
        assert await board(client).call_back(client.spawn(Behaviors.receive(reply), "local"), 7) == "here"

    run(program)


def test_follower_of_a_value_changes_to_the_next_contact_without_a_dropped_reply() -> None:
    async def program(sim: Simulation, client: ClusterClient, tasks: trio.Nursery) -> None:
        async with client.data.flag("on").changes() as values:
            assert await anext(values) is False
            tasks.start_soon(board(client).wait, 5)
            tasks.start_soon(stop_contact, sim)

            async def switch() -> None:
                await trio.sleep(2)
                await client.data.flag("on").switch(True)

            tasks.start_soon(switch)
            assert await anext(values) is True
        await trio.sleep(5)
        assert client.statistics().dropped == 0

    run(program)


def test_open_call_fails_if_the_previous_contact_crashes() -> None:
    async def program(sim: Simulation, client: ClusterClient, tasks: trio.Nursery) -> None:
        async def crash() -> None:
            await stop_contact(sim)
            await trio.sleep(2)
            assert client.statistics().connections == 2
            sim.host("front1").crash(reset=True)

        tasks.start_soon(crash)
        with pytest.raises(OutcomeUnknownError, match="ended before a reply came"):
            await board(client).wait(60)
        assert await board(client).numbers() == []

    run(program)


def test_endless_call_fails_when_the_previous_contact_has_left_and_its_program_runs_on() -> None:
    async def program(sim: Simulation, client: ClusterClient, tasks: trio.Nursery) -> None:
        tasks.start_soon(stop_contact, sim)
        with trio.fail_after(30), pytest.raises(OutcomeUnknownError):
            await board(client).wait(1000)

    run(program, runs_on=True)
