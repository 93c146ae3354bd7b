"""Convergence of complete members on a virtual clock, after faults and in an idle cluster."""

from pathlib import Path

import pytest

from casty_trio.events import MemberStatus
from tests.cluster.membership import convergence
from tests.cluster.membership.convergence import FAULTS, measure
from tests.cluster.membership.member_model import MemberCluster
from tests.helpers.long_cases import long_after

BOUND = 20.0
"""The limit for five nodes in seconds; docs/reference/performance.md has the measured times."""


@pytest.mark.parametrize("seed", long_after(1, range(3)))
@pytest.mark.parametrize("kind", FAULTS)
def test_c3_five_nodes_agree_within_the_bound_after_a_fault(kind: str, seed: int) -> None:
    assert measure(kind, 5, seed) < BOUND


@pytest.mark.long
@pytest.mark.parametrize("kind", FAULTS)
def test_c3_twenty_nodes_agree_within_the_bound_after_a_fault(kind: str) -> None:
    assert measure(kind, 20, 100) < 1.5 * BOUND


def test_c6_only_the_majority_survives_a_partition() -> None:
    cluster = MemberCluster(5, 7)
    uids = {number: cluster.node(number).uid for number in cluster.numbers}
    cluster.cut([1, 2], [3, 4, 5])
    cluster.run(30)
    assert cluster.agreed(3, 4, 5)
    assert [cluster.node(number).view for number in (1, 2)] == [None, None]
    cluster.heal()
    assert cluster.until_agreed(60) < 10
    assert [number for number in cluster.numbers if cluster.node(number).uid == uids[number]] == [3, 4, 5]


@pytest.mark.parametrize("seconds", [1.0, 3.0, 5.0])
def test_c5_short_pause_removes_no_member(seconds: float) -> None:
    cluster = MemberCluster(5, 8)
    cluster.run(10)
    cluster.pause(2)
    cluster.run(seconds)
    cluster.resume(2)
    assert cluster.until_agreed(60) < 5
    assert cluster.rejoined == 0


@pytest.mark.long
@pytest.mark.timeout(600)  # a million messages; the machine may be slow
def test_c1_idle_cluster_keeps_its_version_for_an_hour() -> None:
    """Heartbeats and gossip continue, but change nothing."""
    cluster = MemberCluster(20, 1, delay=(0.001, 0.2))
    cluster.run(30)
    before = {number: cluster.node(number).gossip.version for number in cluster.numbers}
    views = {number: cluster.node(number).view for number in cluster.numbers}
    sent = cluster.sent
    cluster.run(3_600)
    assert {number: cluster.node(number).gossip.version for number in cluster.numbers} == before
    assert {number: cluster.node(number).view for number in cluster.numbers} == views
    assert cluster.sent - sent > 20 * 3_600 * 5
    assert cluster.rejoined == 0
    assert all(cluster.node(number).status() == MemberStatus.UP for number in cluster.numbers)


def test_run_continues_from_its_results_and_prints_a_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(convergence, "FAULTS", {"a node starts again": FAULTS["a node starts again"]})
    results = tmp_path / "results.jsonl"
    results.write_text('["a node starts again", 3, 0, 1.5]\n["a node st')
    results.write_text(results.read_text() + "\n")
    command = ["--seeds", "2", "--sizes", "3", "--jobs", "1", "--results", str(results)]
    assert convergence.main([*command, "--minutes", "0"]) == 0
    assert "| a node starts again | 1.5 s, 1.5 s (1) |" in capsys.readouterr().out
    assert convergence.main(command) == 0
    text = capsys.readouterr().out
    assert "| after | 3 nodes: median, worst (seeds) |" in text
    assert "1.5 s (2) |" in text
    assert "| worst of all | 1.5 s |" in text
    assert "a node starts again, 3, 1, " in text
