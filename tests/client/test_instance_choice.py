"""R3: which instance gets a message by key, and what happens to the messages of an instance that stops."""

from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import anyio
import pytest

from casty_trio import (
    Actor,
    ActorSystem,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    Mailbox,
    OneForOneStrategy,
    ServiceKey,
    reentrant,
)
from casty_trio.errors import ActorFailedError, ActorStoppedError, EncodeError, InvalidCallError
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.helpers.internals import runtime_of


class Mailer(Actor):
    def __init__(self, name: str, sent: list[tuple[str, int]], seconds: float = 0.0, loads: float = 0.0) -> None:
        self._name = name
        self._sent = sent
        self._seconds = seconds
        self._loads = loads
        self._names: list[str] = []

    async def on_start(self) -> None:
        await anyio.sleep(self._loads)

    async def send(self, number: int = 0, text: str = "") -> str:
        self._sent.append((self._name, number))
        await anyio.sleep(self._seconds)
        return self._name

    @reentrant(limit=1)
    async def send_in_turn(self, number: int) -> None:
        await self.send(number)

    @reentrant
    async def echo(self, words: list[str]) -> AsyncIterator[str]:
        for word in words:
            yield word

    async def delegate(self) -> bool:
        return await self.ctx.proxy(Mailer, MAILER).send() != self._name

    async def swap(self, names: list[str]) -> list[str]:
        self._names += names
        names.clear()
        return self._names

    async def fail(self) -> None:
        await anyio.sleep(1)
        raise ValueError


MAILER: ServiceKey[Call[Mailer]] = ServiceKey("mailer")


def offer(system: ActorSystem, *args: Any, mailbox: Mailbox | None = None) -> Any:
    return system.spawn(Behaviors.discoverable(Behaviors.of(Mailer, *args), key=MAILER), mailbox=mailbox)


def numbers(sent: list[tuple[str, int]]) -> list[int]:
    return sorted(number for _, number in sent)


# --- The choice -------------------------------------------------------------------------------------------------------


def test_instance_that_loads_is_chosen_only_when_it_has_started() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            first, second = nodes.systems["n1"], nodes.systems["n2"]
            offer(first, "ready", [])
            offer(second, "loading", [], 0, 10)
            await anyio.sleep(1)
            async with ClusterClient([first.address], first.name, env=sim.env("client")) as client:
                mailers = [first.proxy(Mailer, MAILER), second.proxy(Mailer, MAILER), client.proxy(Mailer, MAILER)]
                assert len(client.lookup(MAILER).instances) == 2
                assert {await mailer.send() for mailer in mailers * 10} == {"ready"}
                await anyio.sleep(10)
                for mailer in mailers:
                    assert {await mailer.send() for _ in range(20)} == {"ready", "loading"}

    run(scenario)


@pytest.mark.parametrize("is_pool", [False, True])
def test_instance_that_restarts_is_avoided(is_pool: bool) -> None:
    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system:
            offer(system, "ready", [])
            behavior = Behaviors.supervise(Behaviors.of(Mailer, "slow", [], 0, 10), OneForOneStrategy())
            ref = system.spawn(Behaviors.discoverable(Behaviors.pool(behavior, 1) if is_pool else behavior, key=MAILER))
            await system.proxy(Mailer, ref).send()
            assert {await system.proxy(Mailer, MAILER).send() for _ in range(20)} == {"ready", "slow"}
            with pytest.raises(ActorFailedError):
                await system.proxy(Mailer, ref).fail()
            assert {await system.proxy(Mailer, MAILER).send() for _ in range(20)} == {"ready"}

    simulate(scenario, seed=1)


def test_slow_instance_gets_a_smaller_share() -> None:
    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system, anyio.create_task_group() as tasks:
            offer(system, "fast", sent, 0.01)
            offer(system, "slow", sent, 1.0)
            for _ in range(200):
                tasks.start_soon(system.proxy(Mailer, MAILER).send)
                await anyio.sleep(0.02)

    sent: list[tuple[str, int]] = []
    simulate(scenario, seed=1)
    assert Counter(name for name, _ in sent)["slow"] < 15


def test_caller_with_few_asks_avoids_an_instance_that_has_replied_slowly() -> None:
    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system:
            offer(system, "fast", [], 0.02)
            offer(system, "slow", [], 0.2)
            for _ in range(2):
                assert [await system.proxy(Mailer, MAILER).send() for _ in range(50)].count("slow") == 1
                await anyio.sleep(5)

    simulate(scenario, seed=1)


@pytest.mark.parametrize("is_told", [False, True])
def test_slow_reply_does_not_keep_a_burst_from_its_instance(is_told: bool) -> None:
    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system, anyio.create_task_group() as tasks:
            mailer = system.proxy(Mailer, MAILER)
            offer(system, "slow", sent, 0.2)
            await mailer.send()
            offer(system, "new", sent, 0.2)
            await anyio.sleep(0.1)
            for _ in range(30):
                if is_told:
                    system.tell(mailer.send)
                else:
                    tasks.start_soon(mailer.send)
            await anyio.sleep(10)

    sent: list[tuple[str, int]] = []
    simulate(scenario, seed=1)
    assert Counter(name for name, _ in sent)["slow"] >= 10


@pytest.mark.anyio
async def test_instance_does_not_ask_itself() -> None:
    async with ActorSystem() as system:
        offer(system, "a", [])
        offer(system, "b", [])
        assert all([await system.proxy(Mailer, MAILER).delegate() for _ in range(20)])


def test_client_avoids_its_silent_contact() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=lambda system: offer(system, system.node_id, [])) as nodes:
            await nodes.form("n1", "n2", "n3")
            node = nodes.systems["n3"]
            async with ClusterClient([node.address], node.name, env=sim.env("client")) as client:
                mailer = client.proxy(Mailer, MAILER, call_timeout=1)
                assert len({await mailer.send() for _ in range(30)}) == 3
                sim.host("n3").crash(reset=False)
                await anyio.sleep(9)
                assert {await mailer.send() for _ in range(30)} == {"n1", "n2"}

    run(scenario)


# --- Copies -----------------------------------------------------------------------------------------------------------


@pytest.mark.anyio
async def test_node_checks_a_call_by_key_for_its_own_instance() -> None:
    """S15."""
    async with ClusteredActorSystem("shop") as node:
        offer(node, "a", [])
        mailer: Any = node.proxy(Mailer, MAILER)
        with pytest.raises(InvalidCallError):
            await mailer.send("one")
        with pytest.raises(InvalidCallError):
            await node.stream(mailer.echo, 1).__aenter__()
        with pytest.raises(EncodeError):
            node.tell(mailer.send, print)


@pytest.mark.anyio
async def test_key_and_direct_refs_of_a_singleton_share_no_objects() -> None:
    """S15."""
    async with ClusteredActorSystem("shop") as node:
        behavior = Behaviors.discoverable(Behaviors.of(Mailer, "a", []), key=MAILER)
        await node.proxy(Mailer, node.spawn(Behaviors.singleton(behavior))).send()
        [listed] = (await node.lookup(MAILER)).instances
        for count, ref in enumerate([node.service_ref(MAILER), listed.ref], 1):
            names = ["ann"]
            result = await node.proxy(Mailer, ref).swap(names)
            assert (names, result) == (["ann"], ["ann"] * count)
            result.clear()


# --- The backlog ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["send", "send_in_turn"])
@pytest.mark.parametrize("is_pool", [False, True])
def test_stopped_instance_leaves_its_unstarted_messages_to_another(method: str, is_pool: bool) -> None:
    """R3."""

    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system, anyio.create_task_group() as tasks:
            behavior = Behaviors.of(Mailer, "old", sent, 1.0)
            old = system.spawn(Behaviors.discoverable(Behaviors.pool(behavior, 2) if is_pool else behavior, key=MAILER))
            send = getattr(system.proxy(Mailer, MAILER), method)
            for number in range(0, 20, 2):
                system.tell(send, number)
                tasks.start_soon(send, number + 1)
            await anyio.sleep(0.5)
            offer(system, "new", sent)
            await system.stop(old)
            await anyio.sleep(1)
            counts = runtime_of(system).count_messages()
            assert (counts.sent, counts.dead) == (counts.handled, 0)

    sent: list[tuple[str, int]] = []
    simulate(scenario, seed=1)
    assert numbers(sent) == list(range(20))
    assert sent[-1][0] == "new"


def test_started_message_and_message_for_one_instance_are_not_passed_on() -> None:
    """R3."""

    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system:
            old = offer(system, "old", sent, 10.0)
            system.tell(system.proxy(Mailer, MAILER).send, 1)
            system.tell(system.proxy(Mailer, old).send, 2)
            await anyio.sleep(1)
            offer(system, "new", sent)
            await system.stop(old, grace=0)

    sent: list[tuple[str, int]] = []
    simulate(scenario, seed=1)
    assert sent == [("old", 1)]


def test_failed_instance_passes_nothing_on() -> None:
    async def fail(ctx: Any, message: object) -> None:
        await anyio.sleep(1)
        offer(ctx.system, "new", [])
        raise ValueError

    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system:
            system.spawn(Behaviors.discoverable(Behaviors.receive(fail), key=MAILER))
            system.tell(system.proxy(Mailer, MAILER).send)
            with pytest.raises(ActorStoppedError):
                await system.proxy(Mailer, MAILER).send()

    simulate(scenario, seed=1)


@pytest.mark.parametrize(("seconds", "handled"), [(0.1, 20), (60.0, 4)])
def test_backlog_waits_for_room_and_counts_the_rest(seconds: float, handled: int, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("a")) as system:
            old = offer(system, "old", sent, 1.0)
            for number in range(20):
                system.tell(system.proxy(Mailer, MAILER).send, number)
            await anyio.sleep(0.5)
            offer(system, "new", sent, seconds, mailbox=Mailbox(2))
            await system.stop(old)
            await anyio.sleep(300)

    sent: list[tuple[str, int]] = []
    simulate(scenario, seed=1)
    assert numbers(sent) == list(range(handled))
    assert ("has stopped with 16 unhandled messages" in caplog.text) == (handled < 20)


def test_leaving_node_passes_on_a_backlog_that_is_larger_than_its_connection() -> None:
    """R3."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            first, second = nodes.systems["n1"], nodes.systems["n2"]
            offer(second, "old", sent, 1.0)
            await anyio.sleep(1)
            async with ClusterClient([first.address], first.name, env=sim.env("client")) as client:
                async with anyio.create_task_group() as tasks:
                    for number in range(0, 60, 3):
                        client.tell(client.proxy(Mailer, MAILER).send, number, "x" * 400_000)
                        first.tell(first.proxy(Mailer, MAILER).send, number + 1, "x" * 400_000)
                        tasks.start_soon(client.proxy(Mailer, MAILER).send, number + 2)
                        await anyio.sleep(0.05)
                    offer(first, "new", sent)
                    sim.host("n2").terminate()
                await nodes.wait_ended("n2")

    sent: list[tuple[str, int]] = []
    run(scenario)
    assert numbers(sent) == list(range(60))


def test_messages_that_arrive_after_the_end_of_their_instance_go_on() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            first, second = nodes.systems["n1"], nodes.systems["n2"]
            old = offer(second, "old", sent)
            await anyio.sleep(1)
            offer(second, "new", sent)
            await second.stop(old)
            mailer = first.proxy(Mailer, MAILER)
            first.tell(mailer.send, 1)
            words = ["a"]
            async with first.stream(mailer.echo, words) as items:
                words.clear()
                assert await mailer.send(2) == "new"
                assert [each async for each in items] == ["a"]

    sent: list[tuple[str, int]] = []
    run(scenario)
    assert numbers(sent) == [1, 2]
