"""The check of the rolling deploy finds what it is meant to find."""

from itertools import product

import pytest

from tests.compatibility.upgrade.ledger import Arrival, caller_of
from tests.compatibility.upgrade.load import KINDS
from tests.compatibility.upgrade.totals import RELEASES, Totals, kind_of


def handle(totals, *tokens, node="current"):
    for token in tokens:
        totals.confirmed.append(token)
        totals.arrivals.append(Arrival(token, token.split("/")[1], node, repr(caller_of(token))))
        if KINDS[kind_of(token)].read is not None:
            totals.stored.append(token)


@pytest.fixture
def totals():
    """The totals of a correct run."""
    totals = Totals()
    for kind, client, node in product(KINDS, RELEASES, RELEASES):
        handle(totals, f"{kind}/{client}/{node}/0", node=node)
    return totals


def test_confirmed_timer_that_has_never_fired_is_lost(totals):
    totals.confirmed.append("kept-timer/current/id/1")
    assert totals.problems() == ["kept-timer/current/id/1 is lost"]


def test_handled_call_that_was_not_stored_is_lost(totals):
    handle(totals, "kept/current/id/1")
    totals.stored.pop()
    assert totals.problems() == ["kept/current/id/1 is lost"]


def test_only_an_idempotent_call_may_be_handled_twice(totals):
    handle(totals, *["service/current/id/1", "service-idempotent/current/id/1"] * 2)
    assert totals.problems() == ["service/current/id/1 was handled more than once"]


def test_calls_of_one_client_to_one_recipient_have_to_keep_their_order(totals):
    handle(totals, "sharded/current/a/10", "sharded/current/b/1", "sharded/previous/a/1", "sharded/current/a/9")
    handle(totals, "service/current/a/2", "service/current/a/1")
    assert totals.problems() == ["sharded/current/a/9 was handled after a later call"]


def test_repetition_must_not_undo_a_later_call(totals):
    first, second = "sharded-idempotent/current/a/1", "sharded-idempotent/current/a/2"
    handle(totals, first, second, first, second)
    assert totals.problems() == []
    handle(totals, first)
    assert totals.problems() == [f"{first} was handled after a later call"]


def test_call_has_to_carry_its_own_value(totals):
    other = repr(caller_of("job/current/id/2"))
    totals.arrivals.append(Arrival("job/current/id/1", "current", "previous", other))
    assert totals.problems() == [f"job/current/id/1 has carried {other} to a previous node"]


def test_each_sender_has_to_meet_nodes_of_both_releases(totals):
    totals.arrivals = [
        each._replace(node="previous") if each.token == "job/previous/current/0" else each for each in totals.arrivals
    ]
    assert totals.problems() == ["job: no current node has handled one of a previous sender"]
