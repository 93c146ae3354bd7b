"""Incidents in real processes: an alert fires in Prometheus, and `top` and the dashboard name the cause.

The tests share one cluster. Each starts when the cluster is healthy, and removes its own incident.
"""

import json
import os
import re
import signal
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from casty_trio import Every
from tests.deploy.cluster import WatchedCluster
from tests.deploy.program import Mail, Printer, Refund, Till, back_up
from tests.deploy.prometheus import DEPLOY, promtool
from tests.stores.postgres import crash, query

pytestmark = [pytest.mark.servers, pytest.mark.xdist_group("prometheus")]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedCluster]:
    with ExitStack() as stack:
        yield WatchedCluster(tmp_path_factory.mktemp("incidents"), stack)


@pytest.fixture
def cluster(shared_cluster: WatchedCluster) -> WatchedCluster:
    shared_cluster.wait_until_healthy()
    return shared_cluster


@pytest.fixture
def file(tmp_path: Path) -> Iterator[str]:
    """A file that exists until the test ends."""
    path = tmp_path / "incident"
    path.touch()
    yield str(path)
    path.unlink()


@contextmanager
def frozen(processes: list[int]) -> Generator[None]:
    with ExitStack() as stack:
        for process in processes:
            os.kill(process, signal.SIGSTOP)
            stack.callback(os.kill, process, signal.SIGCONT)
        yield


def test_healthy_cluster_fires_no_alert(cluster: WatchedCluster) -> None:
    deadline = time.monotonic() + 6  # longer than each shortened duration
    while time.monotonic() < deadline:
        assert cluster.firing() == []
        time.sleep(0.2)
    assert {rule["health"] for group in cluster.prometheus.get("rules")["groups"] for rule in group["rules"]} == {"ok"}


def test_rolling_deploy_and_one_failed_job_fire_no_alert(cluster: WatchedCluster) -> None:
    start = time.monotonic()
    cluster.run_jobs(1, fails=True)
    for node in cluster.addresses:
        cluster.restart(node)
    cluster.wait_until_healthy()
    # The start of a process may take longer than the shortened duration of the rule for nodes that do not reply.
    fired = f'ALERTS{{alertstate="firing", cause!="no_reply"}}[{time.monotonic() - start:.0f}s]'
    assert cluster.prometheus.query(fired) == []


def test_promtool_accepts_the_metrics(cluster: WatchedCluster) -> None:
    promtool("check", "metrics", text=cluster.page("/metrics"))


def test_rules_and_grafana_name_only_existing_metrics(cluster: WatchedCluster) -> None:
    text = (DEPLOY / "alerts.yaml").read_text() + (DEPLOY / "grafana.json").read_text()
    named = set(re.findall(r"\bcasty_\w+", text)) - {"casty_trio"}
    named.remove("casty_certificate_expiry_timestamp_seconds")  # needs TLS; see test_certificate_alert.py
    assert named - set(cluster.prometheus.get("label/__name__/values")) == set()


def test_each_query_of_grafana_finds_data(cluster: WatchedCluster) -> None:
    dashboard = json.loads((DEPLOY / "grafana.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
    for variable in dashboard["templating"]["list"]:
        queries += re.findall(r"label_values\((.*), \w+\)", variable["query"])
    for each in queries:
        assert cluster.prometheus.query(re.sub(r"\$(job|namespace|type)", ".*", each).replace("$__rate_interval", "1m")), (
            each
        )


def test_handler_that_fails_in_a_loop(cluster: WatchedCluster) -> None:
    with cluster.repeating(cluster.client.entity(Till, "broken").fail):
        cluster.wait_for_alert("CastyFailingAsks")
        assert "handlers of Till fail" in cluster.wait_for_alert("CastyFailingHandlers")["annotations"]["summary"]
        cluster.assert_named("failing Till/broken")


def test_actor_that_continues_after_each_failure_of_a_told_call(cluster: WatchedCluster) -> None:
    async def tell() -> None:
        cluster.client.tell(cluster.client.proxy(Printer, cluster.client.entity_ref("printer", "broken")).print)

    with cluster.repeating(tell):
        assert "handlers of printer fail" in cluster.wait_for_alert("CastyFailingHandlers")["annotations"]["summary"]
        cluster.assert_named("failing printer/broken")


def test_handler_that_hangs(cluster: WatchedCluster, file: str) -> None:
    till = cluster.client.entity(Till, "hanging")
    with cluster.repeating(lambda: till.hang(file)), cluster.repeating(lambda: till.hang(file)):
        assert "A message to Till on" in cluster.wait_for_alert("CastyStuckEntity")["annotations"]["summary"]
        cluster.assert_named("stuck Till/hanging")


def test_calls_that_hang_at_a_limit(cluster: WatchedCluster, file: str) -> None:
    def scan() -> None:
        printer = cluster.client.proxy(Printer, cluster.client.entity_ref("printer", "jammed"))
        for _ in range(7):
            cluster.client.tell(printer.scan, file)

    cluster.portal.call(scan)
    assert "A message to printer on" in cluster.wait_for_alert("CastyStuckEntity")["annotations"]["summary"]
    assert cluster.prometheus.query('casty_running_reentrant_calls{type="printer"} == 2')
    assert cluster.prometheus.query('casty_queued_messages{type="printer"} == 5')
    cluster.assert_named("waiting printer/jammed")


def test_flooded_entity(cluster: WatchedCluster, file: str) -> None:
    def flood() -> None:
        mailer = cluster.client.entity_ref("mailer", "flooded", message_type=Mail)
        for _ in range(15_000):
            mailer.tell(Mail(file))

    cluster.portal.call(flood)
    assert "A message to mailer on" in cluster.wait_for_alert("CastyStuckEntity")["annotations"]["summary"]
    cluster.assert_named("flooded mailer/flooded")


def test_key_that_a_paused_workflow_blocks(cluster: WatchedCluster) -> None:
    refunds = [cluster.client.workflow(Refund, name) for name in ("paused", "queued")]
    for refund in refunds:
        cluster.portal.call(partial(refund.start, key="ann"))
    try:
        assert "queue Refund is blocked" in cluster.wait_for_alert("CastyQueueStandsStill")["annotations"]["summary"]
        cluster.assert_named("queue Refund")
    finally:
        for refund in reversed(refunds):
            cluster.portal.call(partial(refund.cancel, force=True))


def test_jobs_that_mostly_fail(cluster: WatchedCluster) -> None:
    cluster.run_jobs(5, fails=True)
    try:
        assert "send_receipt have failed" in cluster.wait_for_alert("CastyMostJobsFail")["annotations"]["summary"]
        cluster.assert_named("failed send_receipt")
    finally:
        cluster.run_jobs(10, fails=False)


def test_failed_scheduled_run_fires_through_restarts_until_a_run_succeeds(cluster: WatchedCluster, tmp_path: Path) -> None:
    schedules = cluster.client.schedules
    file = tmp_path / "incident"
    file.touch()
    cluster.portal.call(lambda: schedules.set("nightly", back_up, Every(hours=24), argument=back_up.arguments(str(file))))
    try:
        cluster.portal.call(schedules.trigger, "nightly")
        assert "back_up has failed" in cluster.wait_for_alert("CastyScheduleFailed")["annotations"]["summary"]
        for node in cluster.addresses:
            cluster.restart(node)
        time.sleep(3)  # the shortened range of the rule, so that no sample of an old process counts
        cluster.wait_for_alert("CastyScheduleFailed")
        cluster.assert_named("schedule nightly")
        file.unlink()
        cluster.portal.call(schedules.trigger, "nightly")
        cluster.wait_until_healthy()
    finally:
        cluster.portal.call(schedules.delete, "nightly")


def test_stopped_database(cluster: WatchedCluster) -> None:
    crash(cluster.postgres)
    try:
        cluster.wait_for_alert("CastyStoreUnavailable")
        cluster.assert_named("store PostgresStore")
    finally:
        cluster.postgres.ensure_postgres_running()


def test_frozen_database(cluster: WatchedCluster) -> None:
    sessions = query(cluster.postgres.get_uri(), "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
    with frozen([cluster.postgres.get_pid(), *(process for (process,) in sessions)]):
        assert "Look at the database" in cluster.wait_for_alert("CastyStalledStore")["annotations"]["summary"]
        cluster.assert_named("store PostgresStore")


def test_frozen_node(cluster: WatchedCluster) -> None:
    node = cluster.nodes["node-3"]
    node.send_signal(signal.SIGSTOP)
    try:
        cluster.assert_named("(silent|unreachable|lost) node-3")  # on a busy machine, the others may have removed it already
        assert "node-3 does not reply" in cluster.wait_for_alert("CastyNodeFrozenOrLost")["annotations"]["summary"]
    finally:
        node.kill()  # as the liveness probe would
        node.wait()
        cluster.start("node-3")
