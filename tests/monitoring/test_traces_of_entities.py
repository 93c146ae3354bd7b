"""Traces of entities with methods: on one node, in a cluster, and behind FastAPI."""

import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import anyio
import httpx
import psycopg
import pytest
from fastapi import FastAPI
from opentelemetry import trace
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased
from opentelemetry.trace import SpanKind, StatusCode

from casty_trio import ApplicationError, ClusterClient, ClusteredActorSystem
from casty_trio._stores.state_index import StatePage, StateQuery
from casty_trio.errors import ActorFailedError
from casty_trio.settings import Settings, TraceSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, TestSystem
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.traces import Hook, Till, Traces
from tests.stores.postgres import new_database

pytestmark = pytest.mark.anyio


@asynccontextmanager
async def tills(traces: Traces, hook: Hook | None = None) -> AsyncGenerator[TestSystem]:
    async with TestSystem(settings=traces.settings) as system:
        system.serve(Till, hook)
        yield system


def node_of(till: Till) -> str:
    assert isinstance(till.ctx.system, ClusteredActorSystem)
    return till.ctx.system.node_id


async def test_one_trace_leads_from_fastapi_through_two_nodes_and_the_store() -> None:
    """M2."""
    traces, store, homes = Traces(), MemoryStore(), dict[str, str]()
    receiver: list[str] = []

    async def pay(till: Till) -> None:
        homes[till.ctx.id] = node_of(till)
        if receiver:
            with traces.span("SELECT"):
                await anyio.lowlevel.checkpoint()
            till.ctx.tell(till.ctx.entity(Till, receiver[0]).add, 5)

    def node() -> ClusteredActorSystem:
        return ClusteredActorSystem("shop", store=store, settings=Settings(traces=traces.settings))

    app = FastAPI(telemetry={"tracing": False})
    FastAPIInstrumentor.instrument_app(app, tracer_provider=traces.provider, exclude_spans=["receive", "send"])

    @app.post("/tills/{name}")
    async def post(name: str) -> None:
        await client.entity(Till, name).run()

    async with node() as first, node() as second:
        first.serve(Till, pay)
        second.serve(Till, pay)
        await first.wait_for(2)
        async with ClusterClient(system_name="shop", store=store, settings=traces.settings) as client:
            while len(set(homes.values())) < 2:
                await client.entity(Till, f"till-{len(homes)}").run()
            receiver.append(list(homes)[-1])
            traces.clear()
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as http:
                (await http.post("/tills/till-0")).raise_for_status()
            await traces.wait_for("commit Till.add")

    call = ["POST /tills/{name}", "send Till.run", "process Till.run"]
    assert traces.roots == call[:1]
    assert traces.lineage("SELECT") == [*call, "SELECT"]
    assert traces.lineage("commit Till.run") == [*call, "commit Till.run"]
    assert traces.lineage("commit Till.add") == [*call, "send Till.add", "process Till.add", "commit Till.add"]
    assert len({traces.attribute(name, "casty_trio.node") for name in (*call[1:], "process Till.add")}) == 3


async def test_call_shows_its_wait_its_load_its_handler_and_its_commit() -> None:
    traces = Traces()
    async with tills(traces) as system:
        await system.entity(Till, "ann").add(1)
    assert sorted(map(traces.lineage, traces.spans)) == [
        ["send Till.add"],
        ["send Till.add", "load Till.add"],
        ["send Till.add", "process Till.add"],
        ["send Till.add", "process Till.add", "commit Till.add"],
        ["send Till.add", "wait Till.add"],
    ]


async def test_spans_follow_the_messaging_conventions() -> None:
    traces = Traces()
    async with tills(traces) as system:
        await system.entity(Till, "ann", idempotency_key="1").add(1)
    for operation, kind in [("send", SpanKind.PRODUCER), ("process", SpanKind.CONSUMER)]:
        span = traces.one(f"{operation} Till.add")
        assert span.kind is kind
        assert span.attributes == {
            "messaging.system": "casty_trio",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": "Till",
            "casty_trio.method": "add",
            "casty_trio.entity.id": "ann",
            "casty_trio.node": "test",
        }


async def test_running_entity_is_not_loaded_again() -> None:
    traces = Traces()
    async with tills(traces) as system:
        for _ in range(2):
            await system.entity(Till, "ann").add(1)
    assert len(traces.named("load Till.add")) == 1


async def test_nested_call_is_a_child_of_the_method() -> None:
    traces = Traces()
    async with tills(traces, lambda till: till.ctx.entity(Till, "bob").add(1)) as system:
        await system.entity(Till, "ann").run()
    assert traces.lineage("process Till.add") == ["send Till.run", "process Till.run", "send Till.add", "process Till.add"]


@pytest.mark.parametrize(("error", "status"), [(ValueError, StatusCode.ERROR), (ApplicationError, StatusCode.UNSET)])
async def test_only_a_failure_sets_the_status(error: type[Exception], status: StatusCode) -> None:
    async def fail(till: Till) -> None:
        await anyio.lowlevel.checkpoint()
        raise error("no")

    traces = Traces()
    async with ClusteredActorSystem("shop", store=MemoryStore(), settings=traces.settings) as system:
        system.serve(Till, fail)
        with suppress(ActorFailedError, ApplicationError):
            await system.entity(Till, "ann").run()
    assert [traces.one(f"{name} Till.run").status.status_code for name in ("send", "process")] == [status] * 2


async def test_near_timer_continues_the_trace() -> None:
    async def remind(till: Till) -> None:
        till.state.amount += 1
        till.ctx.schedule("soon", 30, till.add, 1)

    traces = Traces()
    async with tills(traces, remind) as system:
        await system.entity(Till, "ann").run()
        await system.advance(31)
    assert traces.lineage("process Till.add") == ["send Till.run", "process Till.run", "process Till.add"]


async def test_far_timer_starts_a_linked_trace_also_after_a_restart() -> None:
    async def remind(till: Till) -> None:
        till.ctx.schedule("later", timedelta(days=1), till.add, 1)

    traces, store = Traces(), MemoryStore()
    async with TestSystem(store=store, settings=traces.settings) as system:
        system.serve(Till, remind)
        await system.entity(Till, "ann").run()
    async with TestSystem(store=store, settings=traces.settings) as system:
        system.serve(Till, remind)
        await system.advance(timedelta(days=2))
    assert traces.lineage("commit Till.add") == ["process Till.add", "commit Till.add"]
    [link] = traces.one("process Till.add").links
    assert link.context.span_id == traces.one("process Till.run").context.span_id


async def test_chain_of_timers_is_cut_into_traces_of_a_minute() -> None:
    """M2."""

    async def again(till: Till) -> None:
        till.state.amount += 1
        till.ctx.schedule("again", 25, till.run)

    traces = Traces()
    async with tills(traces, again) as system:
        await system.entity(Till, "ann").run()
        await system.advance(210)
    runs = traces.named("process Till.run")
    assert [traces.lineage(each).count("process Till.run") for each in runs] == [1, 2, 3] * 3


async def test_trace_that_is_not_sampled_has_no_spans_in_its_handlers() -> None:
    """M2: the sampler of the handlers' spans would take every new trace."""
    callers, traces = Traces(ParentBased(ALWAYS_OFF)), Traces()
    seen: list[int] = []

    async def query(till: Till) -> None:
        with traces.span("SELECT") as span:
            seen.append(span.get_span_context().trace_id)
        if till.ctx.id == "ann":
            till.ctx.tell(till.ctx.entity(Till, "bob").run)

    async with tills(traces, query) as system:
        with callers.span("request") as request:
            await system.entity(Till, "ann").run()
        await system.settle()
    assert (traces.spans, seen) == ((), [request.get_span_context().trace_id] * 2)


@long_on_asyncio
async def test_queries_of_the_store_make_no_spans() -> None:
    """M2."""

    async def query(till: Till) -> None:
        with psycopg.connect(database) as connection:
            connection.execute("SELECT 1")
        till.state.amount += 1

    database, traces, instrumentor = new_database(), Traces(), PsycopgInstrumentor()
    instrumentor.instrument(tracer_provider=traces.provider, skip_dep_check=True)
    try:
        async with ClusteredActorSystem("shop", store=database, settings=traces.settings) as system:
            system.serve(Till, query)
            await system.entity(Till, "ann").run()
            assert [name async for name, _ in system.find(Till)] == ["ann"]
    finally:
        instrumentor.uninstrument()
    others = [span for span in traces.spans if not span.name.endswith("Till.run")]
    assert list(map(traces.lineage, others)) == [["send Till.run", "process Till.run", "SELECT"]]


async def test_store_with_an_instrumented_driver_makes_no_spans() -> None:
    """M2: unlike `PostgresStore`, the store of a program may send its statements through such a driver."""
    traces = Traces()

    class InstrumentedStore(MemoryStore):
        async def find(self, query: StateQuery) -> StatePage | None:
            with traces.provider.get_tracer("driver").start_as_current_span("SELECT"):
                return await super().find(query)

    async with TestSystem(store=InstrumentedStore(), settings=traces.settings) as system:
        system.serve(Till)
        await system.entity(Till, "ann").add(1)
        assert [name async for name, _ in system.find(Till)] == ["ann"]
    assert "SELECT" not in [span.name for span in traces.spans]


@pytest.mark.parametrize("enabled", [True, False])
async def test_global_provider_is_used_unless_traces_are_off(enabled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    traces = Traces()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", traces.provider)  # `set_tracer_provider` cannot be undone
    async with TestSystem(settings=TraceSettings(enabled=enabled)) as system:
        system.serve(Till)
        await system.entity(Till, "ann").add(1)
    assert bool(traces.spans) is enabled


async def test_entities_work_without_opentelemetry(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in sys.modules if name.startswith(("opentelemetry", "casty_trio._actors.tracing.spans"))]:
        monkeypatch.setitem(sys.modules, name, None)
    async with TestSystem() as system:
        system.serve(Till)
        assert await system.entity(Till, "ann").add(1) == 1


def test_simulation_ignores_the_global_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    traces = Traces()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", traces.provider)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", store=MemoryStore(), on_start=lambda system: system.serve(Till)) as nodes:
            await nodes.form("n1")
            async with ClusterClient([("n1", PORT)], NAME, env=sim.env("client")) as client:
                await client.entity(Till, "ann").add(1)

    run(scenario)
    assert not traces.spans


@pytest.mark.parametrize("fault", ["leave", "crash"])
def test_calls_keep_their_traces_if_their_node_goes_away(fault: str) -> None:
    """M2: the calls move with their shard, or are repeated."""
    traces, homes = Traces(), list[str]()

    async def scenario(sim: Simulation) -> None:
        async def work(till: Till) -> None:
            homes.append(node_of(till))
            if len(homes) == 1:
                host = sim.host(homes[0])
                host.terminate() if fault == "leave" else host.crash(reset=True)
            await anyio.sleep(4)

        async def request(name: str) -> None:
            with traces.span(name):
                await client.entity(Till, "ann", call_timeout=200).run()

        def on_start(system: ClusteredActorSystem) -> None:
            system.serve(Till, work)

        async with cluster(
            sim, "n1", "n2", store=MemoryStore(), on_start=on_start, settings=Settings(traces=traces.settings)
        ) as nodes:
            await nodes.form("n1", "n2")
            contacts = [("n1", PORT), ("n2", PORT)]
            async with (
                ClusterClient(contacts, NAME, env=sim.env("client"), settings=traces.settings) as client,
                anyio.create_task_group() as requests,
            ):
                for name in "abcdefgh":
                    requests.start_soon(request, name)

    run(scenario)
    finished = {tuple(traces.lineage(span)) for span in traces.named("process Till.run") if span.status.is_ok}
    assert finished == {(name, "send Till.run", "process Till.run") for name in "abcdefgh"}
    assert len(set(homes)) == 2
