"""R4: the call of an `idempotent` method is repeated if its outcome is unknown."""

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
    Entity,
    Mailbox,
    ServiceKey,
    idempotent,
    reentrant,
)
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    MailboxFullError,
    OutcomeUnknownError,
    SettingsError,
    UnknownActorError,
    UsageError,
)
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster, run


class Model(Actor):
    def __init__(self, name: str, runs: list[str]) -> None:
        self._name = name
        self._runs = runs

    async def train(self, seconds: float = 2.0) -> str:
        self._runs.append(self._name)
        await anyio.sleep(seconds)
        return self._name

    @idempotent
    async def embed(self, seconds: float = 2.0) -> str:
        return await self.train(seconds)

    @reentrant
    @idempotent
    async def fail(self) -> None:
        self._runs.append(self._name)
        raise OutcomeUnknownError("of a call that the method has made")


MODEL: ServiceKey[Call[Model]] = ServiceKey("model")


def offer(system: ActorSystem, name: str, runs: list[str], mailbox: Mailbox | None = None) -> Any:
    return system.spawn(Behaviors.discoverable(Behaviors.of(Model, name, runs), key=MODEL), mailbox=mailbox)


def crash_during_call(kind: str, caller: str, method: str, *, reset: bool, timeout: float = 35) -> tuple[object, list[str]]:
    """Crash the node that runs a call. Returns the result or the error, and the nodes that have started the method."""
    runs: list[str] = []
    outcomes: list[object] = []

    def start(system: ClusteredActorSystem) -> None:
        behavior = Behaviors.of(Model, system.node_id, runs)
        if kind == "singleton":
            system.client_receptionist().register_service(system.spawn(Behaviors.singleton(behavior)))
        elif kind == "sharded":
            system.spawn(Behaviors.sharded(behavior))
        elif system.node_id != "n3":
            offer(system, system.node_id, runs)

    async def call(model: Model) -> None:
        try:
            outcomes.append(await getattr(model, method)())
        except OutcomeUnknownError as error:
            outcomes.append(type(error))

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, on_start=start) as nodes:
            await nodes.form("n1", "n2", "n3")
            await anyio.sleep(2)
            node = nodes.systems["n3"]
            target: Any = MODEL if kind == "key" else ...
            if kind == "sharded":
                hosts = {await node.proxy(Model, each).train(0): each for each in "abcdefghij"}
                target = hosts["n2"]
                runs.clear()

            addresses = [each.address for each in nodes.systems.values()]
            client = ClusterClient(addresses, node.name, env=sim.env("client"))
            async with client, anyio.create_task_group() as tasks:
                tasks.start_soon(call, (node if caller == "node" else client).proxy(Model, target, call_timeout=timeout))
                await anyio.sleep(1)
                sim.host(runs[0]).crash(reset=reset)

    run(scenario)
    return outcomes[0], runs


@pytest.mark.parametrize("reset", [False, True], ids=["silent machine", "killed process"])
@pytest.mark.parametrize("caller", ["node", "client"])
@pytest.mark.parametrize("kind", ["key", "sharded", "singleton"])
def test_marked_call_survives_a_crash(kind: str, caller: str, reset: bool) -> None:
    """R4."""
    result, [crashed, survivor] = crash_during_call(kind, caller, "embed", reset=reset)
    assert result == survivor != crashed


@pytest.mark.parametrize("kind", ["key", "sharded", "singleton"])
def test_call_without_the_mark_is_not_repeated(kind: str) -> None:
    """R3, R4."""
    result, runs = crash_during_call(kind, "client", "train", reset=True)
    assert (result, len(runs)) == (OutcomeUnknownError, 1)


def test_call_by_key_leaves_a_silent_node_before_its_connection_ends() -> None:
    result, runs = crash_during_call("key", "client", "embed", reset=False, timeout=10)
    assert result == runs[1]


def test_call_that_silences_each_node_leaves_only_the_first() -> None:
    async def scenario(sim: Simulation) -> None:
        async def pause_each_node_that_gets_the_call() -> None:
            for count in range(3):
                while len(runs) <= count:  # noqa: ASYNC110 - the clock is virtual
                    await anyio.sleep(0.1)
                tasks.start_soon(pause, runs[count])

        async def pause(name: str) -> None:
            sim.host(name).pause()
            await anyio.sleep(7.5)
            sim.host(name).resume()

        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3", "n4", "n5")
            for name in ("n3", "n4", "n5"):
                offer(nodes.systems[name], name, runs)
            await anyio.sleep(1)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(pause_each_node_that_gets_the_call)
                assert await nodes.systems["n1"].proxy(Model, MODEL).embed(0.5) == runs[1]
                tasks.cancel_scope.cancel()

    runs: list[str] = []
    run(scenario)


def test_error_of_a_repeated_call_does_not_deny_the_first_run() -> None:
    async def scenario(sim: Simulation) -> None:
        async def stop() -> None:
            await anyio.sleep(1)
            await system.stop(ref, grace=0)

        async with ActorSystem(env=sim.env("a")) as system, anyio.create_task_group() as tasks:
            ref = offer(system, "a", [])
            tasks.start_soon(stop)
            with pytest.raises(OutcomeUnknownError, match="an earlier attempt may have been handled"):
                await system.proxy(Model, MODEL, call_timeout=5).embed()
            assert anyio.current_time() == 5
            with pytest.raises(ActorStoppedError):  # the ref of one actor has no successor
                await system.proxy(Model, ref).embed()
            assert anyio.current_time() == 5

    simulate(scenario, seed=1)


def test_failure_of_the_method_and_a_missing_type_are_not_repeated() -> None:
    """R4."""

    async def scenario(sim: Simulation) -> None:
        async with ClusteredActorSystem("shop", "a", 1, insecure=True, env=sim.env("a")) as node:
            offer(node, "a", runs)
            offer(node, "b", runs)
            async with ClusterClient([node.address], node.name, env=sim.env("client")) as client:
                with anyio.fail_after(20), pytest.raises(UnknownActorError):
                    await client.proxy(Model).embed()
            node.spawn(Behaviors.sharded(Behaviors.of(Model, "c", runs)))
            for model in (node.proxy(Model, MODEL), node.proxy(Model, "1")):
                with pytest.raises(ActorFailedError):
                    await model.fail()

    runs: list[str] = []
    simulate(scenario, seed=1)
    assert len(runs) == 2


def test_call_goes_on_after_a_full_mailbox_until_all_are_full() -> None:
    async def scenario(sim: Simulation) -> None:
        async def fill(ref: Any) -> None:
            for _ in range(2):
                system.tell(system.proxy(Model, ref).train, 2)
                await anyio.sleep(0.1)

        async with ActorSystem(env=sim.env("a")) as system:
            full, free = (offer(system, name, [], Mailbox(1, overflow="reject")) for name in ("full", "free"))
            await fill(full)
            assert {await system.proxy(Model, MODEL).embed(0) for _ in range(20)} == {"free"}
            await fill(free)
            with anyio.fail_after(0.1), pytest.raises(MailboxFullError):
                await system.proxy(Model, MODEL).embed(0)

    simulate(scenario, seed=1)


def test_stream_is_refused() -> None:
    async def tokens(self: object) -> AsyncIterator[str]:
        yield "a"

    mark: Any = idempotent
    for method in (tokens, reentrant(tokens)):
        with pytest.raises(UsageError, match="a repeated stream would yield its first items again"):
            mark(method)
    with pytest.raises(SettingsError, match="an 'async def' of an Actor"):
        mark(lambda self: None)


def test_entity_is_refused() -> None:
    with pytest.raises(UsageError, match="each call of an entity is repeated after a crash already"):

        class Cart(Entity[int]):
            @idempotent
            async def total(self) -> None: ...


def test_override_without_the_mark_is_refused() -> None:
    class Paid(Model):
        async def embed(self, seconds: float = 2.0) -> str:
            return "charged"

    with pytest.raises(UsageError, match=r"Paid\.embed overrides a method that may run twice"):
        Behaviors.of(Paid, "a", [])
