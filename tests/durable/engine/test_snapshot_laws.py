"""Releases change the state class of an event-sourced cart and are rolled back, while its oldest events expire (D11).

The right state for a release is the replay of all events that were ever stored, with the `on_event` of that release.
"""

import logging
from dataclasses import asdict, dataclass, make_dataclass, replace
from functools import reduce
from logging.handlers import BufferingHandler
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import pytest
import trio
from hypothesis import example, given, settings, strategies as st

from casty_trio import ActorSystem, message
from casty_trio.errors import CastyError
from tests.durable.engine.test_snapshots import journal
from tests.sql.sessions import new_database, query

EVERY = 4
CHANGES = [
    "points",  # a new field, which only new events fill
    "count",  # a new field, which all events fill
    "discount",  # a new field of the items
    "no note",  # a field is removed
    "no note, declared",  # the same, with `removed_fields`
    "upcaster",  # a field is renamed
    "logic",  # `on_event` changes, with a new `SnapshotEvery.version`
]

Release = tuple[str, ...]
"""The `CHANGES` that a release has."""


@dataclass(frozen=True)
class Added:
    amount: int  # 0 empties the cart
    writer: Release


class Run(NamedTuple):
    """One start of a release. It stores an event for each amount. Then up to ``expiring`` of the oldest events expire."""

    release: Release
    amounts: list[int]
    expiring: int


class Result(NamedTuple):
    state: object  # None if the actor could not start
    right_state: object
    has_warned: bool


@st.composite
def histories(draw: st.DrawFn) -> list[Run]:
    """A first release that stores a snapshot, and then some deploys and rollbacks of up to two changes."""
    changes = draw(st.lists(st.sampled_from(CHANGES), min_size=1, max_size=2, unique=True))
    amount = st.sampled_from([1, 7, 0])
    expiring = st.sampled_from([0, 99, 2])

    runs = [Run((), draw(st.lists(amount, min_size=EVERY, max_size=3 * EVERY)), draw(expiring))]
    for _ in range(draw(st.integers(2, 5))):
        count = draw(st.integers(0, len(changes)))
        amounts = draw(st.just([]) | st.lists(amount, max_size=EVERY + 1))
        runs.append(Run(tuple(changes[:count]), amounts, draw(expiring)))
    return runs


def define(name: str, numbers: dict[str, bool], *more: Any, **options: Any) -> Any:
    """Define a class with a number for each name whose value is true."""
    fields = [(field, int, 0) for field, is_present in numbers.items() if is_present]
    cls = make_dataclass(name, [*fields, *more], frozen=True, namespace={"__module__": __name__})
    return message(f"snapshot_laws.{name}", **options)(cls)


def program_of(release: Release) -> tuple[Any, Any]:
    """The initial state and the ``on_event`` of a release."""
    total = "cents" if "upcaster" in release else "total"
    item_class = define("Item", {"amount": True, "discount": "discount" in release})
    cart_class = define(
        "Cart",
        {total: True, "note": has_note(release), "points": "points" in release, "count": "count" in release},
        ("items", tuple[item_class, ...], ()),  # type: ignore[valid-type] # the class depends on the release
        removed_fields=["note"] if "no note, declared" in release else [],
        upcasters=[lambda old: {"cents": old.pop("total"), **old}] if "upcaster" in release else [],
    )

    def on_event(state: Any, event: Added) -> Any:
        gains = {
            total: event.amount + ("logic" in release),
            "count": 1,
            "points": int("points" in event.writer),
            "note": int(has_note(event.writer)),
        }
        sums = {name: getattr(state, name) + gain for name, gain in gains.items() if hasattr(state, name)}
        discount = [int("discount" in event.writer)] if "discount" in release else []
        items = (*state.items, item_class(event.amount, *discount)) if event.amount else ()
        return replace(state, **sums, items=items)

    on_event.__annotations__["state"] = cart_class
    return cart_class(), on_event


def has_note(release: Release) -> bool:
    return not any(change.startswith("no note") for change in release)


async def run_release(database: str, run: Run, events: list[Added]) -> Result:
    """Start the actor, store the events of ``run``, and add them to ``events``."""
    initial, on_event = program_of(run.release)
    new_events = [Added(amount, run.release) for amount in run.amounts]
    log = BufferingHandler(1000)
    log.setLevel(logging.WARNING)
    logging.getLogger().addHandler(log)
    try:
        async with ActorSystem(store=database) as system:
            cart = system.spawn(journal(initial, on_event, version=1 + ("logic" in run.release), every=EVERY))
            for event in new_events:
                cart.tell(event)
            try:
                state = asdict(await system.ask(cart, lambda reply_to: reply_to))
                events += new_events
            except CastyError:
                state = None
    finally:
        logging.getLogger().removeHandler(log)
    return Result(state, asdict(reduce(on_event, events, initial)), bool(log.buffer))


def play(kind: str, runs: list[Run], skipped: int | None = None) -> dict[int, Result]:
    """The result of each run, by its index. The ``skipped`` run does not start, but its events still expire."""
    results: dict[int, Result] = {}
    events: list[Added] = []
    with TemporaryDirectory() as folder:
        database = new_database(kind, Path(folder))
        for index, run in enumerate(runs):
            if index != skipped:
                results[index] = trio.run(run_release, database, run, events)

            # As with `event_retention`, only events that the snapshot covers can expire.
            covered = "SELECT revision FROM casty_event WHERE revision <= (SELECT max(state_revision) FROM casty_entity)"
            oldest = f"{covered} ORDER BY revision LIMIT {run.expiring}"
            query(database, f"DELETE FROM casty_event WHERE revision IN ({oldest}) RETURNING 1")
    return results


each_store = pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
FIRST_RUN = Run((), [7] * EVERY, 0)


@each_store
@given(histories())
@example([FIRST_RUN, Run(("points",), [1] * EVERY, 0), Run((), [1], 99), Run(("points",), [], 0)])
def test_wrong_state_is_never_silent(kind: str, runs: list[Run]) -> None:
    """D11: a release with a wrong state has logged a warning since it last had the right one."""
    warned: set[Release] = set()
    for index, result in play(kind, runs).items():
        release = runs[index].release
        if result.state == result.right_state:
            warned.discard(release)
        elif result.has_warned:
            warned.add(release)
        else:
            assert release in warned


@each_store
@settings(max_examples=max(10, settings().max_examples // 2))  # each one plays several histories
@given(histories())
@example([FIRST_RUN._replace(expiring=99), Run(("no note, declared",), [], 0), Run((), [], 0)])
def test_release_that_only_reads_changes_no_state_of_another_release(kind: str, runs: list[Run]) -> None:
    """D11."""
    with_reader = play(kind, runs)
    for reader, run in enumerate(runs[:-1]):
        if not run.amounts:
            for index, result in play(kind, runs, skipped=reader).items():
                if runs[index].release != run.release:
                    assert with_reader[index].state == result.state
