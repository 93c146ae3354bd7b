"""Logging with the configuration of the program."""

import logging
import logging.config
from typing import Any, NoReturn

import pytest
import trio
import trio.testing
from hypothesis import given, strategies as st

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors
from casty_trio._base.logs import (
    LOG_PERIOD,
    MAX_MESSAGE,
    MAX_TRACEBACK,
    MAX_WARNINGS,
    LossLog,
    ThrottledLogger,
    library_logger,
)
from casty_trio.testing import Simulation, simulate
from tests.actors.helpers import Get, counter
from tests.sim.shop import make_client, make_node

ARGUMENTS: tuple[dict[str, Any], ...] = (
    {},
    {"extra": None},
    {"extra": {}},
    {"extra": {"user": 1}},
    {"exc_info": None},
    {"exc_info": True},
    {"exc_info": ValueError("no")},
    {"exc_info": (ValueError, ValueError("no"), None)},
    {"stack_info": True},
    {"stacklevel": 2},
    {"stacklevel": 100},
)


def log_all_variants(done: list[int]) -> Behavior[int]:
    def receive(ctx: ActorContext[int], message: int) -> None:
        for number, arguments in enumerate(ARGUMENTS):
            ctx.log.warning("line %d", number, **arguments)
        ctx.log.exception("without an exception", extra=None)  # noqa: LOG004
        done.append(message)

    return Behaviors.receive(receive)


def check_log(caplog: pytest.LogCaptureFixture, path: str) -> None:
    assert caplog.messages[: len(ARGUMENTS)] == [f"{path}: line {number}" for number in range(len(ARGUMENTS))]
    assert len(caplog.messages) == len(ARGUMENTS) + 1
    assert caplog.records[3].__dict__["user"] == 1


async def test_actor_can_log_with_every_argument_of_logging(caplog: pytest.LogCaptureFixture) -> None:
    done = list[int]()
    async with ActorSystem("t") as system:
        system.spawn(log_all_variants(done), "a").tell(1)
        await trio.testing.wait_all_tasks_blocked()
    assert done == [1]
    check_log(caplog, "/a")


def test_actor_of_a_client_can_log_with_every_argument_of_logging(caplog: pytest.LogCaptureFixture) -> None:
    done = list[int]()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, 1), make_client(sim) as client:
            client.spawn(log_all_variants(done), "a").tell(1)
            await trio.sleep(1)

    simulate(scenario, 1)
    assert done == [1]
    check_log(caplog, "/a")


async def test_actor_can_log_after_dict_config(caplog: pytest.LogCaptureFixture) -> None:
    """By default, it disables the loggers of all libraries that were imported before."""
    loggers = [each for each in logging.root.manager.loggerDict.values() if isinstance(each, logging.Logger)]
    enabled = [each for each in loggers if not each.disabled]
    logging.config.dictConfig({"version": 1})
    assert logging.getLogger("casty_trio.actor").disabled
    async with ActorSystem("t") as system:
        log_message: Behavior[str] = Behaviors.receive(lambda ctx, message: ctx.log.warning(message))
        system.spawn(log_message, "a").tell("hello")
        await trio.testing.wait_all_tasks_blocked()
    for each in enabled:
        each.disabled = False
    assert caplog.messages == ["/a: hello"]


def fail(*_: object) -> NoReturn:
    raise LookupError("a context variable without a value")


@pytest.mark.parametrize("failing", ["filter", "record factory"])
async def test_system_continues_if_the_logging_of_the_program_fails(
    failing: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A message to a stopped actor and the queued message of an actor that stops are logged."""
    caplog.set_level(logging.INFO)
    if failing == "filter":
        monkeypatch.setattr(caplog.handler, "filters", [fail])
    else:
        monkeypatch.setattr(logging, "_logRecordFactory", fail)
    async with ActorSystem("t") as system:
        stopped, other = system.spawn(Behaviors.receive(lambda *_: Behaviors.stopped())), system.spawn(counter())
        for _ in range(2):
            stopped.tell(1)
        await trio.testing.wait_all_tasks_blocked()
        stopped.tell(1)
        assert system.report().dead_letters == 2
        assert await system.ask(other, Get) == 0


def test_repeated_warnings_are_logged_once_per_period(caplog: pytest.LogCaptureFixture) -> None:
    time = [0.0]
    logger = ThrottledLogger(logging.getLogger("tests.quiet"), lambda: time[0])
    for number in range(5):
        logger.warning("a", "a %d", number)
        logger.warning("b", "b %d", number)
    assert caplog.messages == ["a 0", "b 0"]
    time[0] = LOG_PERIOD
    logger.warning("a", "a %d", 6)
    assert caplog.messages[2:] == ["8 warnings like earlier ones were not logged", "a 6"]
    time[0] = 2 * LOG_PERIOD
    for number in range(1_000):
        logger.warning(number, "%d", number)
    assert len(caplog.messages) == 4 + MAX_WARNINGS


def test_some_lost_messages_are_logged_in_each_minute(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    time = [0.0]
    loss_log = LossLog(logging.getLogger("tests.losses"), lambda: time[0], 2)
    for number in range(5):
        loss_log.info("lost %d", number)
    time[0] = LOG_PERIOD
    loss_log.info("lost %d", 5)
    assert caplog.messages == ["lost 0", "lost 1; further ones are only counted and published for a minute", "lost 5"]


FORGED = "a\nCRITICAL forged\r\x1b[2J\u2028"
HOSTILE_STRINGS = {"long": "x" * 100_000, "words": "x " * 50_000, "lines": FORGED, "many lines": FORGED * 10_000}


def check_harmless(records: list[logging.LogRecord]) -> None:
    for record in records:
        first, *others = logging.Formatter().format(record).split("\n")
        assert first == record.getMessage()
        assert len(first) <= MAX_MESSAGE
        assert len("\n".join(others)) <= MAX_TRACEBACK
        assert all(line.isprintable() and not line.startswith("CRITICAL") for line in (first, *others))
        assert len(getattr(record, "actor", "")) <= MAX_MESSAGE


def failing_entity(entity_id: str) -> Behavior[int]:
    def receive(ctx: ActorContext[int], message: int) -> None:
        ctx.log.warning("no account %s was found", entity_id)
        raise LookupError(entity_id)

    return Behaviors.receive(receive)


@pytest.mark.parametrize("name", HOSTILE_STRINGS)
def test_id_from_a_client_neither_floods_nor_forges_the_log(name: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, 1) as node:
            node.spawn(Behaviors.sharded(failing_entity), "account")
            async with make_client(sim) as client:
                client.entity_ref("account", HOSTILE_STRINGS[name]).tell(1)
                await trio.sleep(5)

    simulate(scenario, 1)
    check_harmless(caplog.records)
    assert "was found" in caplog.text
    assert "raise LookupError(entity_id)" in caplog.text


@pytest.mark.parametrize("name", HOSTILE_STRINGS)
@pytest.mark.parametrize("place", ["note", "cause", "context", "group"])
def test_text_anywhere_in_a_traceback_is_harmless(name: str, place: str, caplog: pytest.LogCaptureFixture) -> None:
    inner = ValueError(HOSTILE_STRINGS[name])
    error = ExceptionGroup("outer", [inner if place == "group" else KeyError()])
    if place == "note":
        error.add_note(HOSTILE_STRINGS[name])
    elif place != "group":
        setattr(error, f"__{place}__", inner)
    library_logger("client").error("failed", exc_info=error)
    check_harmless(caplog.records)
    assert "ExceptionGroup: outer" in caplog.text


@given(st.text(st.characters()), st.integers(1, 1_000))
def test_every_message_becomes_one_short_line(text: str, repeats: int) -> None:
    record = logging.makeLogRecord({"msg": "from %s: refused", "args": (text * repeats,)})
    assert library_logger("client").filter(record)
    check_harmless([record])
    assert record.getMessage().startswith("from ")
    assert record.getMessage().endswith(": refused")


def test_harmless_record_keeps_its_arguments_and_its_exception(caplog: pytest.LogCaptureFixture) -> None:
    error = ValueError("größer")
    library_logger("client").error("%s failed", "/café", exc_info=error)
    [record] = caplog.records
    assert (record.msg, record.args, record.exc_info) == ("%s failed", ("/café",), (ValueError, error, None))
    assert caplog.text.endswith("\nValueError: größer\n")
