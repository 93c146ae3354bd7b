"""Invalid settings and arguments: the error contains the parameter, the allowed values and the given value (L14)."""

import math
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from types import new_class
from typing import Any

import pytest
import trio

from casty_trio import (
    ActorSystem,
    Backoff,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Mailbox,
    OneForOneStrategy,
    Passivation,
    Workflow,
    step,
)
from casty_trio.errors import SettingsError, UsageError
from casty_trio.events import Event
from casty_trio.settings import (
    AccessSettings,
    ActorSettings,
    EntitySettings,
    LinkSettings,
    ShutdownSettings,
    SingletonSettings,
)
from casty_trio.testing import Conditions, Simulation, simulate
from tests.helpers.internals import node_of, runtime_of
from tests.sim.shop import make_client, make_node, open_shop

Row = tuple[str, Callable[[Any], object], str, list[Any]]
"""The parameter, a function that passes a value for it, the allowed values in the text of the error, and invalid values."""


class OtherObject:
    """A value that is invalid for every parameter."""

    def __repr__(self) -> str:
        return "<OtherObject>"


OTHER_OBJECT = OtherObject()
NO_NUMBERS: list[Any] = ["1", b"1", True, False, OTHER_OBJECT, math.nan, -math.inf, 1j]


def whole_number(minimum: int, maximum: int | None = None) -> tuple[str, list[Any]]:
    """The allowed values of a whole number, and invalid ones."""
    too_large = [maximum + 1] if maximum is not None else []
    allowed = f"a whole number, {minimum} or more" if maximum is None else f"a whole number, {minimum} to {maximum}"
    return allowed, [*NO_NUMBERS, None, minimum - 1, minimum + 0.5, *too_large]


SECONDS = "seconds, 0 or more", [*NO_NUMBERS, -0.001]  # None selects the default
REQUIRED = SECONDS[0], [*SECONDS[1], None]
POSITIVE = "seconds, more than 0", [*NO_NUMBERS, None, -1, 0, 0.0]
FLAG = "True or False", [0, 1, "yes", OTHER_OBJECT]
NO_EVENTS: tuple[str, list[Any]] = (
    "Event, a subclass of it, or a tuple of such classes",
    [int, Exception, None, "DeadLetter", [Event], OTHER_OBJECT],
)
HOST: tuple[str, list[Any]] = ("a string of at most 255 characters", [1, None, b"localhost", "x" * 256, True])
PORT = whole_number(0, 65_535)


def of_class(name: str) -> tuple[str, list[Any]]:
    return f"of class {name}", [{}, 5, "x", OTHER_OBJECT]


def behavior(entity_id: str) -> Behavior[str]:
    return Behaviors.ignore()


def worker(index: int, count: int) -> Behavior[str]:
    return Behaviors.ignore()


def node(**settings: Any) -> ClusteredActorSystem:
    return ClusteredActorSystem(**{"name": "shop", "host": "127.0.0.1", "port": 0, "node_id": "node-1", **settings})


def client(**settings: Any) -> ClusterClient:
    return ClusterClient(**{"contact_points": [("127.0.0.1", 25_520)], "system_name": "shop", **settings})


def sharded(**arguments: Any) -> object:
    all_arguments: dict[str, Any] = {"extract_entity_id": None, **arguments}
    return Behaviors.sharded(behavior, **all_arguments)


def keyword(function: Callable[..., object], name: str) -> Callable[[Any], object]:
    return lambda value: function(**{name: value})


def backoff(**settings: Any) -> Backoff:
    return Backoff(**{"initial": 1.0, "maximum": 2.0, **settings})


def distributed_behaviors() -> Iterator[Row]:
    """Parameters of sharded behaviours, daemons and singletons."""
    passivation = of_class("casty_trio.Passivation")
    yield "passivation", lambda value: Behaviors.sharded(behavior, passivation=value), *passivation
    for name in ("extract_entity_id", "extract_message"):
        yield name, keyword(partial(sharded, extract_entity_id=str), name), "a function", [1, "x"]
    yield (
        "extract_message",
        lambda value: sharded(extract_message=value),
        "left out, or given together with extract_entity_id",
        [str],
    )
    yield "Passivation.idle", keyword(Passivation, "idle"), *POSITIVE
    bad = [*(each for each in whole_number(1)[1] if each is not None), -math.inf]
    yield "Passivation.limit", keyword(Passivation, "limit"), "a whole number, 1 or more, or math.inf", bad
    yield "count", lambda value: Behaviors.daemons(worker, value), *whole_number(1, 10_000)
    yield "keep_alive", lambda value: Behaviors.daemons(worker, 1, keep_alive=value), *POSITIVE
    yield "proxy", lambda value: Behaviors.daemons(worker, 1, proxy=value), "True or False", [None, 1, "yes"]
    yield ("SingletonSettings.retry", keyword(SingletonSettings, "retry"), f"{POSITIVE[0]} and finite", POSITIVE[1])
    yield "SingletonSettings.buffer", keyword(SingletonSettings, "buffer"), *whole_number(0)
    yield "SingletonSettings.stop_timeout", keyword(SingletonSettings, "stop_timeout"), *REQUIRED
    for name in ("lease_interval", "lease_timeout", "lease_lost_after"):
        allowed, bad = f"{POSITIVE[0]} and finite", [*POSITIVE[1], math.inf]
        yield f"SingletonSettings.{name}", keyword(SingletonSettings, name), allowed, bad
    lease = of_class("casty_trio.leases.Lease")
    yield "lease", lambda value: Behaviors.singleton(Behaviors.ignore(), lease=value), *lease
    role = "None or a name of at most 64 characters"
    yield "role", lambda value: Behaviors.singleton(Behaviors.ignore(), role=value), role, ["", 5, b"x", "x" * 65]
    yield "role", lambda value: Behaviors.sharded(behavior, role=value), role, ["", 5, ["x"]]
    yield "factory", lambda value: Behaviors.sharded(value), "a function", [None, 5, "cart", Behaviors.ignore()]
    yield "factory", lambda value: Behaviors.daemons(value, 1), "a function", [None, 5]
    kind = "of class casty_trio.Behavior"
    yield "behavior", lambda value: Behaviors.singleton(value), kind, [None, 5, behavior]
    remember = lambda value: Behaviors.sharded(behavior, remember_entities=value)  # noqa: E731 - short like the other rows
    yield "remember_entities", remember, "True or False", [None, 1, 0, "x", 5]
    allowed, bad = "a number, 1 or more", [*NO_NUMBERS, None, 0.9]
    yield "EntitySettings.revive_rate", keyword(EntitySettings, "revive_rate"), allowed, bad
    finite = f"{POSITIVE[0]} and finite"
    for name in ("min_restart_delay", "max_restart_delay"):
        yield f"EntitySettings.{name}", keyword(EntitySettings, name), finite, [*POSITIVE[1], math.inf]
    delay = lambda value: EntitySettings(min_restart_delay=value, max_restart_delay=1.0)  # noqa: E731 - short like the other rows
    yield "EntitySettings.min_restart_delay", delay, "at most max_restart_delay, 1 s", [1.5, 60.0]
    yield "EntitySettings.stop_timeout", keyword(EntitySettings, "stop_timeout"), *REQUIRED


def workflow_class(**keywords: Any) -> type:
    return new_class("Checkout", (Workflow,), keywords)


def workflows() -> Iterator[Row]:
    """Keywords of workflow classes and of steps."""
    yield "retention", keyword(workflow_class, "retention"), *POSITIVE
    yield "journal_limit", keyword(workflow_class, "journal_limit"), *whole_number(1)
    yield "attempts", keyword(step, "attempts"), "a whole number, 1 or more, or math.inf", whole_number(1)[1]
    yield "timeout", keyword(step, "timeout"), *POSITIVE
    yield "shield", keyword(step, "shield"), *FLAG
    yield "on_failure", keyword(step, "on_failure"), '"pause" or "raise"', ["retry", None, True]
    yield "the name of a step", keyword(step, "name"), "a name that a method could have", ["", "a#1", 5]


def settings_classes() -> Iterator[Row]:
    """Fields of settings and of other configuration classes."""
    yield "num_shards", lambda value: Behaviors.sharded(behavior, num_shards=value), *whole_number(1, 65_536)
    yield "Mailbox.capacity", Mailbox, "a whole number, 1 or more, or math.inf", whole_number(1)[1]
    yield "Mailbox.overflow", lambda value: Mailbox(1, value), "one of 'drop_new', 'drop_oldest', 'reject'", ["x", None, 1]
    link = {
        "max_frame": whole_number(1024, 2**31),
        "max_message": whole_number(65_536, 2**31),
        "queue": whole_number(4_194_304),
    }
    for name, (allowed, bad) in {**link, "handshake_timeout": POSITIVE, "close_timeout": POSITIVE}.items():
        yield f"LinkSettings.{name}", keyword(LinkSettings, name), allowed, bad
    for name in ("keep_alive", "gone_after"):
        yield f"LinkSettings.{name}", keyword(LinkSettings, name), *POSITIVE
    bad = [*NO_NUMBERS, None, 0, 1.9]
    yield "LinkSettings.dead_after", keyword(LinkSettings, "dead_after"), "seconds, keep_alive or more", bad
    actors = {
        "batch": whole_number(1),
        "high_water": whole_number(1),
        "stash_capacity": whole_number(1),
    }
    for name, (allowed, bad) in {**actors, "grace": REQUIRED, "hook_timeout": REQUIRED}.items():
        yield f"ActorSettings.{name}", keyword(ActorSettings, name), allowed, bad
    yield ("ActorSettings.blocked_after", keyword(ActorSettings, "blocked_after"), POSITIVE[0], [*NO_NUMBERS, -1, 0, 0.0])
    access = {"max_unauthenticated": whole_number(1), "max_connections": whole_number(1), "client_asks": whole_number(1)}
    access["client_topics"] = whole_number(1)
    for name, (allowed, bad) in {**access, "client_rate": whole_number(65_536)}.items():
        yield f"AccessSettings.{name}", keyword(AccessSettings, name), allowed, bad
    bad = ["x", None, 1]
    yield "AccessSettings.client_data", keyword(AccessSettings, "client_data"), "one of 'change', 'read', 'none'", bad
    for phase in ("before_leave", "drain", "leave", "actors", "connections"):
        yield f"ShutdownSettings.{phase}", keyword(ShutdownSettings, phase), *REQUIRED
    yield ("Backoff.initial", keyword(backoff, "initial"), f"{POSITIVE[0]} and finite", [*POSITIVE[1], math.inf])
    bad = [*NO_NUMBERS, None, 0.9, math.inf]
    yield "Backoff.maximum", keyword(backoff, "maximum"), "seconds, 1.0 (initial) or more and finite", bad
    yield "Backoff.factor", keyword(backoff, "factor"), "a number, 1 or more", [*NO_NUMBERS, None, 0.9]
    yield "Backoff.jitter", keyword(backoff, "jitter"), "a number from 0 to less than 1", [*NO_NUMBERS, None, -0.1, 1]
    yield "max_restarts", keyword(OneForOneStrategy, "max_restarts"), "a whole number, 0 or more", [*NO_NUMBERS, -1, 0.5]
    yield "within", keyword(OneForOneStrategy, "within"), *POSITIVE
    yield "backoff", keyword(OneForOneStrategy, "backoff"), *of_class("casty_trio.Backoff")
    yield "decider", keyword(OneForOneStrategy, "decider"), "a function of an exception", [1, "stop"]
    yield (
        "Conditions.delay",
        keyword(Conditions, "delay"),
        "the minimum and the maximum in seconds",
        [5, (1,), (2, 1), ("a", "b")],
    )
    yield "Conditions.cut", keyword(Conditions, "cut"), "a number from 0 to 1", [*NO_NUMBERS, -0.1, 1.1]
    yield "Conditions.window", keyword(Conditions, "window"), *whole_number(1)


def wrap_behavior(wrapper: Callable[..., object], **arguments: Any) -> object:
    return wrapper(Behaviors.ignore(), **arguments)


def wrappers_and_subscriptions() -> Iterator[Row]:
    """Parameters of wrappers of behaviours, and of subscriptions to events."""
    strategies = "of class casty_trio.SupervisionStrategy"
    yield (
        "strategy",
        lambda value: wrap_behavior(Behaviors.supervise, strategy=value),
        strategies,
        [None, 5, OneForOneStrategy],
    )
    kind, none = "of class casty_trio.Behavior", [None, 5, behavior]
    yield "behavior", lambda value: Behaviors.supervise(value, OneForOneStrategy()), kind, none
    yield "behavior", lambda value: Behaviors.with_lifecycle(value), kind, none
    yield "behavior", lambda value: Behaviors.spy(value, ActorSystem().dead_letters), kind, none
    for name in ("pre_start", "post_stop", "pre_restart", "post_restart"):
        yield name, keyword(partial(wrap_behavior, Behaviors.with_lifecycle), name), "a function", [1, "x"]
    refs, bad = "of class casty_trio.ActorRef", [None, 5, print]
    yield "observer", lambda value: wrap_behavior(Behaviors.spy, observer=value), refs, bad
    dead_letters: Any = ActorSystem().dead_letters
    yield "spy_children", lambda value: wrap_behavior(Behaviors.spy, observer=dead_letters, spy_children=value), *FLAG
    yield "ref", lambda value: ActorSystem().event_stream.subscribe(value, Event), refs, bad
    yield "event_type", lambda value: ActorSystem().event_stream.subscribe(dead_letters, value), *NO_EVENTS


def shutdown_hooks() -> Iterator[Row]:
    """Parameters of shutdown hooks."""
    phases = "one of 'before-leave', 'drain', 'leave', 'actors', 'connections'"
    yield "phase", lambda value: ActorSystem().on_shutdown(value, print), phases, ["before_leave", "x", None, 1]
    hook = lambda value: ActorSystem().on_shutdown("leave", value)  # noqa: E731 - short like the other rows
    yield "hook", hook, "a function without parameters", [None, 1, "x"]
    yield "timeout", lambda value: ActorSystem().on_shutdown("leave", print, timeout=value), *SECONDS


def systems() -> Iterator[Row]:
    """Parameters of systems and nodes."""
    for make in (ActorSystem, node, client):
        yield "settings", keyword(make, "settings"), "Settings or one of its sections", [*of_class("")[1], Mailbox()]
        yield "env", keyword(make, "env"), *of_class("casty_trio.actors.Env")
    for make in (node, client):
        yield "converter", keyword(make, "converter"), *of_class("cattrs.converters.Converter")
        yield "messages", keyword(make, "messages"), "an iterable of message types", [1, str, "x", b"x"]
    yield "converter", keyword(ActorSystem, "converter"), *of_class("cattrs.converters.Converter")
    yield "port", keyword(node, "port"), *PORT
    for name, (allowed, bad) in {"host": HOST, "bind_host": HOST, "bind_port": PORT}.items():
        yield name, keyword(node, name), allowed, [each for each in bad if each is not None]
    yield "address_map", keyword(node, "address_map"), "a function of an address", [1, {"a": "b"}]
    yield "insecure", keyword(node, "insecure"), FLAG[0], [*FLAG[1], None]
    yield "check_serialization", keyword(node, "check_serialization"), *FLAG


def clients() -> Iterator[Row]:
    """Parameters of clients."""
    yield "client_host", keyword(client, "client_host"), *HOST
    yield "client_port", keyword(client, "client_port"), *PORT
    yield "connect_timeout", keyword(client, "connect_timeout"), *POSITIVE
    yield "address_map", keyword(client, "address_map"), "a function of an address", [1, {"a": "b"}]
    contact_points = keyword(client, "contact_points")
    bad = [None, 5, "node-1:25520", b"x", ["node-1"], [("a", 1, 2)], [OTHER_OBJECT]]
    yield "contact_points", contact_points, "addresses, each a host and a port", bad
    yield "contact_points", contact_points, "at least one pair of host and port", [[]]
    port = lambda value: client(contact_points=[("node-1", value)])  # noqa: E731 - short like the other rows
    yield "a port in contact_points", port, "a whole number, 1 to 65535", [0, -1, 65_536, True]
    yield "a host in contact_points", lambda value: client(contact_points=[(value, 1)]), HOST[0], ["x" * 256]


TABLE = [
    *settings_classes(),
    *distributed_behaviors(),
    *workflows(),
    *wrappers_and_subscriptions(),
    *shutdown_hooks(),
    *systems(),
    *clients(),
]


def check_error(error: BaseException, name: str, allowed: str, value: Any) -> None:
    assert isinstance(error, SettingsError)
    assert isinstance(error, UsageError | ValueError)
    assert str(error).startswith(f"{name} must be {allowed}"), str(error)
    assert str(error).endswith(f", not {value!r:.200}")
    assert len(str(error)) < 500


@pytest.mark.parametrize(("name", "pass_value", "allowed", "bad"), TABLE, ids=[row[0] for row in TABLE])
def test_invalid_argument_raises_an_error_with_its_name(
    name: str, pass_value: Callable[[Any], object], allowed: str, bad: list[Any]
) -> None:
    """L14: the error is raised when the value is passed, not when it is used."""
    for value in bad:
        with pytest.raises(SettingsError) as caught:
            pass_value(value)
        check_error(caught.value, name, allowed, value)


@pytest.mark.parametrize("capacity", [1, 10**9, math.inf])
def test_least_and_greatest_values_are_valid(capacity: float) -> None:
    """L14: the bounds in the error messages are inclusive."""
    assert Mailbox(capacity).capacity == capacity
    assert Behaviors.sharded(behavior, num_shards=1).num_shards == 1
    assert Behaviors.sharded(behavior, num_shards=65_536).num_shards == 65_536
    assert LinkSettings(1024, 1024, 1024, 0.001, math.inf).close_timeout == math.inf
    assert LinkSettings(keep_alive=5, dead_after=5, gone_after=math.inf).dead_after == 5
    assert ActorSettings(grace=0, hook_timeout=0.0).grace == 0
    assert Backoff(1, 1, 1, 0).delay(3, runtime_of(ActorSystem()).env.rng) == 1
    assert client(contact_points=[["node-1", 65_535]], connect_timeout=math.inf).contact_points == (("node-1", 65_535),)
    assert node_of(node(port=65_535, messages=iter([int]))).codec.registry.by_name


MethodRow = tuple[str, Callable[[Any, Any], Awaitable[object]], str, list[Any]]
"""Like `Row`, but the function also gets a running system."""


async def read_events_with_capacity(system: Any, value: Any) -> None:
    async with system.events(Event, capacity=value):
        pytest.fail("the invalid value was accepted")


async def read_events_of_type(system: Any, value: Any) -> None:
    async with system.events(value):
        pytest.fail("the invalid value was accepted")


async def spawn_with_mailbox(system: Any, value: Any) -> None:
    system.spawn(Behaviors.ignore(), mailbox=value)


def in_an_actor(call: Callable[[Any, Any], object]) -> Callable[[Any, Any], Awaitable[object]]:
    """Let an actor call a function with its context and the value, and raise the error of the call."""

    async def call_in_actor(system: Any, value: Any) -> None:
        errors = list[Exception]()

        def setup(ctx: Any) -> Behavior[Any]:
            try:
                call(ctx, value)
            except SettingsError as error:
                errors.append(error)
            return Behaviors.stopped()

        await system.wait_stopped(system.spawn(Behaviors.setup(setup)))
        [error] = errors
        raise error

    return call_in_actor


NO_FUNCTION = [None, 5, "x"]

METHODS: list[MethodRow] = [
    ("the function of an adapter", in_an_actor(lambda ctx, value: ctx.adapter(value)), "a function", NO_FUNCTION),
    ("what is to run in the background", in_an_actor(lambda ctx, value: ctx.start_soon(value)), "a function", NO_FUNCTION),
    ("what is piped", in_an_actor(lambda ctx, value: ctx.pipe_to_self(value)), "awaitable", [*NO_FUNCTION, print]),
    ("n", lambda system, value: system.wait_for(value), *whole_number(1)),
    ("timeout", lambda system, value: system.wait_for(2, timeout=value), *REQUIRED),
    ("timeout", lambda system, value: system.ask(system.carts, lambda reply_to: reply_to, timeout=value), *REQUIRED),
    ("grace", lambda system, value: system.stop(system.carts, grace=value), *SECONDS),
    ("capacity", read_events_with_capacity, *whole_number(1)),
    ("event_type", read_events_of_type, *NO_EVENTS),
    ("mailbox", spawn_with_mailbox, *of_class("casty_trio.Mailbox")),
    (
        "the delay of timer 'tick'",
        in_an_actor(lambda ctx, value: ctx.timers.once("tick", value, "now")),
        "seconds",
        ["1", True, math.nan, None],
    ),
    ("the interval of timer 'tick'", in_an_actor(lambda ctx, value: ctx.timers.periodic("tick", value, "now")), *POSITIVE),
]


@pytest.mark.parametrize(("name", "pass_value", "allowed", "bad"), METHODS, ids=[row[0] for row in METHODS])
def test_running_system_refuses_invalid_arguments_immediately(
    name: str, pass_value: Callable[[Any, Any], Awaitable[object]], allowed: str, bad: list[Any]
) -> None:
    """L14: the error is raised without waiting."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            vars(system)["carts"] = open_shop(system)
            for value in bad:
                before = trio.current_time()
                with pytest.raises(SettingsError) as caught:
                    await pass_value(system, value)
                check_error(caught.value, name, allowed, value)
                assert trio.current_time() == before

    simulate(scenario, 1)


@pytest.mark.parametrize("value", REQUIRED[1], ids=repr)
def test_connected_client_refuses_invalid_arguments(value: Any) -> None:
    """L14: before anything is sent."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as system:
            open_shop(system)
            async with make_client(sim) as connected:
                carts = connected.entity_ref("cart", num_shards=10)
                with pytest.raises(SettingsError) as caught:
                    await connected.ask(carts, lambda reply_to: pytest.fail("the message was created"), timeout=value)
                check_error(caught.value, "timeout", SECONDS[0], value)
                allowed, bad = whole_number(1, 65_536)
                for shards in (each for each in bad if each is not None):  # with None, the client asks the cluster
                    with pytest.raises(SettingsError) as caught:
                        connected.entity_ref("cart", num_shards=shards)
                    check_error(caught.value, "num_shards", allowed, shards)

    simulate(scenario, 1)
