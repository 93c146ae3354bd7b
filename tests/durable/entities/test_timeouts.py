"""The timeout of a call says where the message has waited: on its node, on another node, and on a client (L5)."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

import anyio
import pytest

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, Entity, resource
from casty_trio.errors import AskTimeoutError
from casty_trio.settings import AccessSettings, ReceptionistSettings, Settings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster, run
from tests.durable.entities.notebooks import Notebook, Script
from tests.helpers.internals import entity_home

T = TypeVar("T")


async def hang(self: Notebook) -> None:
    await anyio.sleep(7)


HANGS_AT = f"Notebook.run at test_timeouts.py:{hang.__code__.co_firstlineno + 1}, called from notebooks.py:"
SCRIPTS: list[Script] = [hang, lambda self: anyio.sleep(1.95)]


class SlowStore(MemoryStore):
    """Takes so long for each call that asks time out, but not so long that it counts as unavailable."""

    delay = 0.0

    async def _run(self, work: Callable[[Any], T]) -> T:
        await anyio.sleep(self.delay)
        return await super()._run(work)


@dataclass
class Office:
    """The node ``n1`` runs all notebooks, and ``n2`` only forwards calls."""

    nodes: Cluster
    store: SlowStore
    callers: dict[str, ClusteredActorSystem | ClusterClient]

    def ann(self, caller: str, timeout: float = 2) -> Notebook:
        return self.callers[caller].entity(Notebook, "ann", call_timeout=timeout)


CALLERS = ("same node", "other node", "client", "client of the other node")


@asynccontextmanager
async def open_office(sim: Simulation, *, may_inspect: bool = False) -> AsyncGenerator[Office]:
    store, access = SlowStore(), AccessSettings(client_inspect=may_inspect)
    async with cluster(sim, "n1", "n2", store=store) as nodes:
        nodes.start("n1", settings=access)
        gate = Settings(access=access, receptionist=ReceptionistSettings(role="gate"))  # its clients do not connect to n1
        nodes.start("n2", roles=["gate"], settings=gate)
        await nodes.wait_formed("n1", "n2")
        nodes.systems["n1"].serve(Notebook, SCRIPTS)
        async with (
            ClusterClient([("n1", PORT)], NAME, env=sim.env("near")) as near,
            ClusterClient([("n2", PORT)], NAME, env=sim.env("far")) as far,
        ):
            office = Office(
                nodes, store, dict(zip(CALLERS, (nodes.systems["n1"], nodes.systems["n2"], near, far), strict=True))
            )
            for caller in CALLERS:
                await office.ann(caller, 30).read()
            yield office


async def timeout_of(call: Awaitable[object], seconds: float = 2) -> AskTimeoutError:
    started_at = anyio.current_time()
    with pytest.raises(AskTimeoutError) as caught:
        await call
    assert anyio.current_time() - started_at == pytest.approx(seconds, abs=0.001)
    return caught.value


def test_timeout_names_the_node_and_the_running_method() -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim) as office:
            for caller in CALLERS:
                error = await timeout_of(office.ann(caller).run(0))
                assert (error.node, error.waited_for) == ("n1", "handler"), caller
                assert "within 2 s on n1: its handler has been running for " in str(error)
                await office.ann(caller, 30).read()

    run(scenario)


def test_timeout_of_a_call_with_a_key_names_the_line_of_its_method() -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim) as office:
            ann = office.callers["same node"].entity(Notebook, "ann", call_timeout=2, idempotency_key="order-17")
            error = await timeout_of(ann.run(0))
            assert error.waited_for == "handler"
            assert HANGS_AT in str(error)

    run(scenario)


class Mailer(Entity[None]):
    @resource
    async def connection(self) -> AsyncGenerator[None]:
        await anyio.sleep(7)
        yield

    async def send(self) -> None:
        pass


def test_timeout_while_a_resource_opens_does_not_blame_the_store() -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim) as office:
            system = office.nodes.systems["n1"]
            system.serve(Mailer)
            error = await timeout_of(system.entity(Mailer, "ann", call_timeout=5).send(), 5)
            assert error.waited_for == "handler"

    run(scenario)


def test_timeout_in_the_mailbox_names_the_method_before_it() -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim) as office:
            await timeout_of(office.ann("client").run(0))
            for ahead, caller in enumerate(CALLERS):
                error = await timeout_of(office.ann(caller, 1).read(), 1)
                assert (error.node, error.waited_for) == ("n1", "mailbox"), caller
                assert f"at place {ahead + 1} of " in str(error)
                assert (HANGS_AT in str(error)) != caller.startswith("client")

    run(scenario)


@pytest.mark.parametrize("may_inspect", [False, True])
def test_only_clients_that_may_inspect_learn_methods_and_lines(may_inspect: bool) -> None:
    """L5."""

    async def scenario(sim: Simulation) -> None:
        async with open_office(sim, may_inspect=may_inspect) as office:
            for caller in ("client", "client of the other node"):
                error = await timeout_of(office.ann(caller).run(0))
                assert HANGS_AT in str(error) if may_inspect else "(" not in str(error)

    run(scenario)


def test_reply_after_the_report_is_in_time() -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim) as office:
            for caller in CALLERS:
                await office.ann(caller).run(1)

    run(scenario)


def test_timeout_names_the_store_for_a_load_and_for_a_commit() -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim) as office:
            office.store.delay = 0.4
            commit = await timeout_of(office.ann("client", 0.2).write("a"), 0.2)
            load = await timeout_of(office.callers["client"].entity(Notebook, "bob", call_timeout=0.2).read(), 0.2)
            assert (commit.waited_for, load.waited_for) == ("store", "store")
            assert "was handled, and its reply waited for the store" in str(commit)
            assert "the actor waits for its store" in str(load)

    run(scenario)


@pytest.mark.parametrize("caller", CALLERS[1:])
def test_timeout_names_a_node_that_does_not_respond(caller: str) -> None:
    async def scenario(sim: Simulation) -> None:
        async with open_office(sim) as office:
            sim.host("n1").pause()
            error = await timeout_of(office.ann(caller, 1).read(), 1)
            sim.host("n1").resume()
            assert (error.node, error.waited_for) == ("n1", "node")

    run(scenario)


@dataclass(frozen=True)
class Ping:
    reply_to: ActorRef[None] | None = None


@pytest.mark.parametrize("is_singleton", [False, True])
def test_timeout_says_that_no_node_hosts_the_actor(is_singleton: bool) -> None:
    def ignore(ctx: Any, message: Ping) -> None:
        pass

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", messages=[Ping]) as nodes:
            await nodes.form("n1")
            system, behavior = nodes.systems["n1"], Behaviors.receive(ignore)
            if is_singleton:
                ref = system.spawn(Behaviors.singleton(behavior, role="gpu"), "lonely")
            else:
                system.spawn(Behaviors.sharded(lambda entity_id: behavior, role="gpu"), "lonely")
                ref = system.entity_ref("lonely", "a")
            error = await timeout_of(system.ask(ref, Ping, timeout=2))
            assert (error.node, error.waited_for) == ("n1", "host")

    run(scenario)


def test_timeout_names_the_move_of_a_shard() -> None:
    async def stop_slowly(ctx: Any, message: Ping) -> Behavior[Any]:
        if message.reply_to is not None:
            message.reply_to.tell(None)
            return Behaviors.same()
        await anyio.sleep(3)
        return Behaviors.stopped()

    def on_start(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(lambda entity_id: Behaviors.receive(stop_slowly), stop_message=Ping()), "slow")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", messages=[Ping], on_start=on_start) as nodes:
            await nodes.form("n1", "n2")
            await anyio.sleep(10)
            await nodes.systems["n1"].ask(nodes.systems["n1"].entity_ref("slow", "a"), Ping)
            home = entity_home(nodes.systems["n1"], "slow", "a")
            assert home is not None
            sim.host(home.node_id).terminate()
            await anyio.sleep(0.5)
            for system in list(nodes.systems.values()):
                error = await timeout_of(system.ask(system.entity_ref("slow", "a"), Ping, timeout=1), 1)
                assert error.waited_for == "move"

    run(scenario)
