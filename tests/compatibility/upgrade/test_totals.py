"""The check of the rolling deploy finds what it is meant to find."""

from itertools import product

from tests.compatibility.upgrade.load import KINDS
from tests.compatibility.upgrade.totals import RELEASES, Totals


def correct_run():
    totals = Totals()
    totals.confirmed = {f"{kind}/{client}/id/{node}": node for kind, client, node in product(KINDS, RELEASES, RELEASES)}
    totals.handled.update(list(totals.confirmed))
    return totals


def test_confirmed_call_that_no_node_has_handled_is_lost():
    totals = correct_run()
    totals.confirmed["kept/current/id/1"] = "current"
    assert totals.problems() == ["kept/current/id/1 is lost"]


def test_only_an_idempotent_call_may_be_handled_twice():
    totals = correct_run()
    totals.handled.update(["service/current/id/current", "service-idempotent/current/id/current"])
    assert totals.problems() == ["service/current/id/current was handled 2 times"]


def test_each_client_has_to_meet_nodes_of_both_releases():
    totals = correct_run()
    del totals.confirmed["job/previous/id/current"]
    assert totals.problems() == ["job: no current node has replied to the previous client"]
