"""Replies that cannot be sent to other nodes: the asker gets an error (L5)."""

from tests.helpers.fault_plans.faults import Leave
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import run_plan
from tests.sim.clustered import clustered


def test_ask_ends_early_if_its_reply_cannot_be_sent() -> None:
    """L5: each node asks another one for more bytes than the queue of a connection can hold, and for a reply that is too
    large.
    """
    report = run_plan(clustered, Plan(1, nodes=3, steps=(Leave(11.0, "node-3", 2.0),), length=12, calm=25))
    assert report.figures["fetched"] > 0
    assert report.figures["refused replies"] >= 3
