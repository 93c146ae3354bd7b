"""Traces of behaviours, and the envelope in which their context travels."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from typing import Any

import anyio
import msgspec
import pytest
from opentelemetry import trace
from opentelemetry.trace import NonRecordingSpan, SpanContext, StatusCode, TraceFlags, TraceState

from casty_trio import (
    Actor,
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    MailboxReceiveChannel,
    ShardEnvelope,
)
from casty_trio._base.refs.traced_message import TraceContext, TracedMessage
from casty_trio._wire.serialization.codec import Codec
from casty_trio.errors import ActorFailedError, DecodeError, SettingsError
from casty_trio.events import DeadLetter
from casty_trio.settings import Settings, TraceSettings
from casty_trio.testing import Simulation, TestSystem
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.monitoring.traces import Traces

pytestmark = pytest.mark.anyio

PARENT = f"00-{'1' * 32}-{'2' * 16}-01"


@dataclass(frozen=True)
class Job:
    reply_to: ActorRef[str] | None = None


@dataclass(frozen=True)
class Done:
    pass


@dataclass(frozen=True)
class Listen:
    listener: ActorRef[Done]


def worker(on_job: Callable[[ActorContext[Any], Job], object] = lambda ctx, job: None) -> Behavior[Job | Done]:
    def receive(ctx: ActorContext[Job | Done], message: Job | Done) -> None:
        assert isinstance(message, Job | Done)  # and no envelope
        if isinstance(message, Job):
            on_job(ctx, message)
            if message.reply_to is not None:
                message.reply_to.tell("done")

    return Behaviors.receive(receive)


async def deliver(system: ActorSystem | ClusterClient, ref: ActorRef[Job], how: str) -> None:
    if how == "ask":
        assert await system.ask(ref, Job) == "done"
    elif how == "send":
        await ref.send(Job())
    else:
        ref.tell(Job())
    await anyio.sleep(1)


@pytest.mark.parametrize("how", ["tell", "send", "ask"])
@pytest.mark.usefixtures("autojump_clock")
async def test_handler_continues_the_trace_of_the_sender(how: str) -> None:
    """M2."""
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        ref = system.spawn(worker(), "user-17")
        await anyio.sleep(1)
        with traces.span("request"):
            await deliver(system, ref, how)
    assert traces.lineage("process Job") == ["request", "send Job", "process Job"]
    assert traces.attribute("process Job", "casty_trio.actor.path") == "/user-17"


@pytest.mark.parametrize("how", ["tell", "send", "ask"])
@pytest.mark.usefixtures("autojump_clock")
async def test_message_outside_a_span_starts_no_trace(how: str) -> None:
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        await deliver(system, system.spawn(worker()), how)
    assert not traces.spans


@pytest.mark.usefixtures("autojump_clock")
async def test_actor_keeps_no_span_of_its_spawner_or_of_an_earlier_message() -> None:
    """M2."""
    traces, seen = Traces(), list[bool]()
    async with ActorSystem("work", settings=traces.settings) as system:
        with traces.span("request"):
            ref = system.spawn(worker(lambda ctx, job: seen.append(trace.get_current_span().get_span_context().is_valid)))
        ref.tell(Job())
        with traces.span("request"):
            ref.tell(Job())
        await deliver(system, ref, "tell")
    assert seen == [False, True, False]


@pytest.mark.usefixtures("autojump_clock")
async def test_failure_of_a_plain_handler_sets_the_status() -> None:
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        with traces.span("request"), suppress(ActorFailedError):
            await system.ask(system.spawn(worker(lambda ctx, job: 1 / 0)), Job)
    assert traces.one("process Job").status.status_code is StatusCode.ERROR
    assert traces.attribute("process Job", "error.type") == "ZeroDivisionError"


@pytest.mark.usefixtures("autojump_clock")
async def test_exception_without_a_message_stays_the_failure() -> None:
    class UnprintableError(Exception):
        def __str__(self) -> str:
            raise RuntimeError("no text")

    def fail(ctx: object, job: Job) -> None:
        raise UnprintableError

    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        with traces.span("request"), pytest.raises(ActorFailedError, match="UnprintableError"):
            await system.ask(system.spawn(worker(fail)), Job)


async def finish() -> Done:
    return Done()


@pytest.mark.parametrize(
    ("on_job", "between"),
    [
        (lambda ctx, job: ctx.timers.once("done", 0.5, Done()), []),
        (lambda ctx, job: ctx.pipe_to_self(finish()), []),
        (lambda ctx, job: ctx.adapter(lambda _: Done()).tell(1), ["send int"]),
    ],
    ids=["timer", "pipe", "adapter"],
)
@pytest.mark.usefixtures("autojump_clock")
async def test_own_message_continues_the_trace(on_job: Callable[[Any, Job], object], between: list[str]) -> None:
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        with traces.span("request"):
            await deliver(system, system.spawn(worker(on_job)), "tell")
    assert traces.lineage(traces.spans[-2])[:-1] == ["request", "send Job", "process Job", *between]


@pytest.mark.usefixtures("autojump_clock")
async def test_each_tick_of_a_periodic_timer_is_a_trace() -> None:
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        with traces.span("request"):
            await deliver(system, system.spawn(worker(lambda ctx, job: ctx.timers.periodic("tick", 0.4, Done()))), "tell")
    assert traces.roots == ["process Done", "process Done", "request"]


@pytest.mark.usefixtures("autojump_clock")
async def test_endless_chain_of_tells_is_cut_into_traces() -> None:
    traces, left = Traces(), iter(range(70))
    async with ActorSystem("work", settings=traces.settings) as system:
        ref = system.spawn(worker(lambda ctx, job: None if next(left, None) is None else ctx.self.tell(job)))
        with traces.span("request"):
            await deliver(system, ref, "tell")
    assert traces.roots == ["process Job", "process Job", "request"]


@pytest.mark.parametrize("how", ["tell", "ask"])
@pytest.mark.usefixtures("autojump_clock")
async def test_stashed_message_keeps_its_trace(how: str) -> None:
    def waiting(ctx: ActorContext[Job | Done], message: Job | Done) -> Behavior[Job | Done] | None:
        if isinstance(message, Job):
            ctx.stash.add(message)
            return None
        ctx.stash.unstash_all()
        return worker()

    def start(ctx: ActorContext[Job | Done]) -> Behavior[Job | Done]:
        ctx.timers.once("open", 0.5, Done())
        return Behaviors.receive(waiting)

    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        ref = system.spawn(Behaviors.setup(start))
        with traces.span("request"):
            await deliver(system, ref, how)
    assert traces.lineage(traces.named("process Job")[-1]) == ["request", "send Job", "process Job", "process Job"]


@pytest.mark.usefixtures("autojump_clock")
async def test_task_behavior_is_in_the_trace_of_its_last_message() -> None:
    async def work(ctx: ActorContext[Job], mailbox: MailboxReceiveChannel[Job]) -> None:
        async for _ in mailbox:
            with traces.span("SELECT"):
                await anyio.sleep(0.1)

    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        ref = system.spawn(Behaviors.task(work))
        with traces.span("request"):
            ref.tell(Job())
        await deliver(system, ref, "tell")
    assert list(map(traces.lineage, traces.named("SELECT"))) == [
        ["request", "send Job", "process Job", "SELECT"],
        ["SELECT"],
    ]


@pytest.mark.usefixtures("autojump_clock")
async def test_dead_letter_contains_no_envelope() -> None:
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        ref = system.spawn(worker())
        await system.stop(ref)
        async with system.events(DeadLetter) as letters:
            with traces.span("request"):
                ref.tell(Job())
            letter = await anext(letters)
    assert isinstance(letter, DeadLetter)
    assert letter.message == Job()


@pytest.mark.usefixtures("autojump_clock")
async def test_shard_envelope_reaches_a_plain_actor_unchanged() -> None:
    traces, got = Traces(), list[object]()
    async with ActorSystem("work", settings=traces.settings) as system:
        ref: ActorRef[object] = system.spawn(Behaviors.receive(lambda ctx, message: got.append(message)))
        with traces.span("request"):
            ref.tell(ShardEnvelope("ann", Job()))
        await anyio.sleep(1)
    assert got == [ShardEnvelope("ann", Job())]


@pytest.mark.usefixtures("autojump_clock")
async def test_stored_message_for_an_entity_without_state_keeps_its_trace() -> None:
    def forward(ctx: ActorContext[Job], state: int, job: Job) -> int:
        workers.tell(ShardEnvelope("bob", Done()))
        return state + 1

    traces = Traces()
    async with TestSystem(settings=traces.settings, messages=[Job, Done]) as system:
        workers = system.spawn(Behaviors.sharded(lambda _: worker()), "worker")
        sender = system.spawn(Behaviors.durable_state(initial_state=0, on_command=forward, entity_id="sender"))
        with traces.span("request"):
            await deliver(system, sender, "tell")
    assert traces.lineage("process worker.Done")[2:] == ["process Job", "send worker.Done", "process worker.Done"]


class Room(Actor):
    async def enter(self) -> None:
        pass


async def test_spans_of_a_sharded_actor_are_named_like_those_of_an_entity() -> None:
    traces = Traces()
    async with TestSystem(settings=traces.settings) as system:
        system.spawn(Behaviors.sharded(Room))
        with traces.span("request"):
            await system.proxy(Room, "lobby").enter()
    assert traces.lineage("process Room.enter") == ["request", "send Room.enter", "process Room.enter"]
    assert traces.attribute("process Room.enter", "casty_trio.method") == "enter"


@pytest.mark.usefixtures("autojump_clock")
async def test_work_of_the_library_continues_a_stored_context() -> None:
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        tracer = system._runtime.tracer
        assert tracer is not None
        with traces.span("request"):
            stored = msgspec.msgpack.encode(tracer.current())
        with tracer.span("step", msgspec.msgpack.decode(stored, type=TraceContext)), traces.span("SELECT"):
            pass
    assert traces.lineage("SELECT") == ["request", "step", "SELECT"]


def test_provider_has_to_be_one() -> None:
    with pytest.raises(SettingsError, match="TracerProvider"):
        TraceSettings(provider="otlp")


# --- Between processes ------------------------------------------------------------------------------------------------


def test_context_travels_from_a_client_to_entities_and_singletons_and_back() -> None:
    """M2."""
    traces = Traces()
    listeners: list[ActorRef[Any]] = []

    def on_start(system: ClusteredActorSystem) -> None:
        def serve(ctx: ActorContext[Job | Listen], message: Job | Listen) -> None:
            if isinstance(message, Listen):
                listeners.append(message.listener)
            else:
                listeners[0].tell(Done())

        def work(ctx: ActorContext[Job | Listen], message: Job | Listen) -> None:
            boss.tell(message if isinstance(message, Listen) else Job())
            if isinstance(message, Job) and message.reply_to is not None:
                message.reply_to.tell("done")

        boss = system.spawn(Behaviors.singleton(Behaviors.receive(serve)), "boss")
        system.spawn(Behaviors.sharded(lambda _: Behaviors.receive(work)), "worker")

    async def scenario(sim: Simulation) -> None:
        options: dict[str, Any] = {"settings": Settings(traces=traces.settings), "messages": [Job, Done, Listen]}
        async with cluster(sim, "n1", "n2", on_start=on_start, **options) as nodes:
            await nodes.form("n1", "n2")
            async with ClusterClient([("n2", PORT)], NAME, env=sim.env("client"), **options) as client:
                client.entity_ref("worker", "a").tell(Listen(client.spawn(worker())))
                await anyio.sleep(5)
                for name, how in product("ab", ["tell", "send", "ask"]):
                    with traces.span("request"):
                        await deliver(client, client.entity_ref("worker", name), how)

    run(scenario)
    way = [f"{operation} {name}" for name in ("worker.Job", "boss.Job", "Done") for operation in ("send", "process")]
    assert list(map(traces.lineage, traces.named("process Done"))) == [["request", *way]] * 6


def test_subscribers_on_all_nodes_continue_the_trace_of_a_publication() -> None:
    traces = Traces()

    def on_start(system: ClusteredActorSystem) -> None:
        system.pubsub.subscribe("news", system.spawn(worker()))
        systems.append(system)

    async def scenario(sim: Simulation) -> None:
        async with cluster(
            sim, "n1", "n2", on_start=on_start, settings=Settings(traces=traces.settings), messages=[Done]
        ) as nodes:
            await nodes.form("n1", "n2")
            await anyio.sleep(3)
            with traces.span("request"):
                systems[0].pubsub.publish("news", Done())
            await anyio.sleep(1)

    systems: list[ClusteredActorSystem] = []
    run(scenario)
    assert list(map(traces.lineage, traces.named("process Done"))) == [["request", "process Done"]] * 2


@pytest.mark.parametrize(
    "context",
    [
        None,
        "text",
        ["00-zz", "", 0, 0, 0],
        [PARENT + "\n", "", 0, 0, 0],
        [PARENT, "a" * 1000, 0, 0, 0],
        [PARENT, "", float("nan"), 0, 0],
        [PARENT, "", 1e300, 0, 0],
        [PARENT, "", 0, 0, -1],
    ],
)
def test_malformed_context_is_left_out(context: object) -> None:
    """M2."""
    assert Codec().decode("$traced:int", msgspec.msgpack.encode([context, 5]), lambda *_: pytest.fail("no refs")) == 5


@pytest.mark.parametrize("name", ["$traced:$traced:int", "$traced:$keyed:int", "$keyed:$traced:$traced:int"])
def test_envelopes_cannot_be_nested(name: str) -> None:
    with pytest.raises(DecodeError):
        Codec().decode(name, msgspec.msgpack.encode([None, [None, [None, 5]]]), lambda *_: pytest.fail("no refs"))


@pytest.mark.parametrize("parent", [PARENT, f"00-{'0' * 32}-{'0' * 16}-ff"])
@pytest.mark.parametrize("state", ["a=1,a=2", "\n=,==,B=1", "1@=x", ",".join(f"k{each}=1" for each in range(60))])
@pytest.mark.usefixtures("autojump_clock")
async def test_odd_context_does_no_harm(parent: str, state: str, caplog: pytest.LogCaptureFixture) -> None:
    traces = Traces()
    async with ActorSystem("work", settings=traces.settings) as system:
        ref: ActorRef[Any] = system.spawn(worker())
        context = TraceContext(parent, state, 2**33, 2**33, 2**31)
        reply: str = await system.ask(ref, lambda reply_to: TracedMessage(context, Job(reply_to)))
    assert (reply, caplog.records) == ("done", [])


@pytest.mark.usefixtures("autojump_clock")
async def test_tracestate_travels() -> None:
    traces = Traces()
    caller = SpanContext(1, 2, True, TraceFlags(1), TraceState([("vendor", "a b"), ("x@y", "2")]))
    async with ActorSystem("work", settings=traces.settings) as system:
        with trace.use_span(NonRecordingSpan(caller)):
            await system.ask(system.spawn(worker()), Job)
    assert traces.one("process Job").context.trace_state == caller.trace_state


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize(
    ("sizes", "kept"), [((1, 250, 1, 250, 1), "abce"), ((100,) * 6, "abcd"), ((100, 200, 100, 100, 100, 100), "acde")]
)
async def test_long_tracestate_loses_its_large_entries_and_then_its_last(sizes: tuple[int, ...], kept: str) -> None:
    traces = Traces()
    state = TraceState([(key, "x" * size) for key, size in zip("abcdef", sizes, strict=False)])
    async with ActorSystem("work", settings=traces.settings) as system:
        with trace.use_span(NonRecordingSpan(SpanContext(1, 2, True, TraceFlags(1), state))):
            await system.ask(system.spawn(worker()), Job)
    assert list(traces.one("process Job").context.trace_state.items()) == [(key, state[key]) for key in kept]


def test_log_names_a_lost_message_without_its_envelope(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "casty_trio")
    traces = Traces()

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", settings=Settings(traces=traces.settings)) as nodes:
            await nodes.form("n1")
            async with ClusterClient([("n1", PORT)], NAME, env=sim.env("client"), settings=traces.settings) as client:
                ref: ActorRef[Done] = client.service_ref("/nobody")
                with traces.span("request"):
                    ref.tell(Done())  # the node does not know the class
                await anyio.sleep(1)
            with traces.span("request"):
                ref.tell(Done())

    run(scenario)
    reason = "nothing is exposed at /nobody; a node has to call client_receptionist().register_service"
    reason += ". At the start of a node, register before the first await"
    reason += ". To reach a service of Behaviors.discoverable, pass its ServiceKey to service_ref, and not its name"
    assert f"({reason}): {__name__}:Done" in caplog.text
    assert "a Done was dropped" in caplog.text
