"""The metrics for Prometheus: their names, their labels, and the collector."""

import re
from functools import partial
from pathlib import Path

import anyio
import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from casty_trio import ActorSystem, Behaviors, ClusteredActorSystem, Topic
from casty_trio._actors.metrics.prometheus import metrics_text
from casty_trio._durable.entities.messages import EntityCall
from casty_trio.testing import SimulatedCluster, Simulation, TestProbe, TestSystem, simulate
from tests.durable.entities.notebooks import Desk

pytestmark = pytest.mark.anyio

REFERENCE = Path(__file__).parents[2] / "docs/reference"


async def test_pages_list_all_metrics() -> None:
    async with TestSystem() as system:
        text = metrics_text(replace(system.report(), certificate_expires_at=1.0)).decode()
    pages = "".join((REFERENCE / name).read_text(encoding="utf-8") for name in ("metrics.md", "job-operations.md"))
    assert set(re.findall(r"(?m)^# TYPE (\w+)", text)) == set(re.findall(r"(?m)^\| `(casty_\w+)` \|", pages))


def test_node_counts_its_own_clients_topics_and_followers() -> None:
    news = Topic[str]("news")

    def counts(node: ClusteredActorSystem) -> list[float]:
        metrics = {each.name: each for each in text_string_to_metric_families(metrics_text(node.report()).decode())}
        return [metrics[f"casty_{name}"].samples[0].value for name in ("connected_clients", "topics", "topic_followers")]

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, lambda node: node.client_receptionist().register_topic(news), nodes=1) as cluster:
            node = cluster.nodes["node-1"]
            async with cluster.client() as client, client.follow_topic(news), node.pubsub.follow(news):
                probe = TestProbe[str](node)
                node.pubsub.subscribe("weather", probe.ref)
                node.pubsub.put(probe.ref)  # a path is no topic
                assert counts(node) == [1, 2, 2]
            await cluster.start("node-2")
            assert counts(node) == [0, 1, 0]
            assert counts(cluster.nodes["node-2"]) == [0, 0, 0]

    simulate(scenario, seed=1)


async def test_buckets_are_cumulative() -> None:
    registry = CollectorRegistry()
    async with TestSystem() as system:
        registry.register(system.metrics_collector())
        await Desk(system, system.store).ann.write("a")
        labels = {"node": system.node_id, "type": "Notebook", "method": "write"}
        assert registry.get_sample_value("casty_calls_total", labels | {"outcome": "ok"}) == 1
        assert registry.get_sample_value("casty_call_committing_seconds_bucket", labels | {"le": "+Inf"}) == 1


async def test_each_series_has_the_label_of_its_node() -> None:
    """M5: and a page with several nodes has each metric once."""
    async with TestSystem() as system:
        await Desk(system, system.store).ann.write("a")
        text = metrics_text(*(replace(system.report(), node_id=name) for name in ("one", "other"))).decode()
    metrics = list(text_string_to_metric_families(text))
    assert len(metrics) == len({each.name for each in metrics})
    assert {frozenset(sample.labels["node"] for sample in each.samples) for each in metrics if each.samples} == {
        frozenset({"one", "other"})
    }


async def test_metrics_contain_nothing_that_a_caller_has_sent() -> None:
    """M1: neither ids, nor states, nor the names of unknown methods."""
    async with TestSystem() as system:
        desk = Desk(system, system.store)
        await desk.ann.write("secret state")
        for number in range(3):
            await system.ask(system.entity_ref("Notebook", f"secret-{number}"), partial(EntityCall, f"secret_{number}", {}))
        system.spawn(Behaviors.ignore(), "session-7secret")
        text = metrics_text(system.report()).decode()
    assert "secret" not in text
    assert f'casty_calls_total{{method="(other)",node="{system.node_id}",outcome="refused",type="Notebook"}} 3.0' in text


async def test_number_of_metrics_is_bounded() -> None:
    """M1: also if a program generates the names of its actors and of its classes."""
    async with ActorSystem() as system:
        for number in range(300):
            name = "".join(chr(ord("a") + int(digit)) for digit in str(number))
            ref = system.spawn(Behaviors.ignore(), name)
            for each in range(100 if number == 0 else 3):
                ref.tell(type(f"Class{each}", (), {})())
            if number == 0:
                await anyio.wait_all_tasks_blocked()
        await anyio.wait_all_tasks_blocked()
        types = system.report().types
    named = [sum(method.name != "(other)" for method in each.methods) for each in types]
    assert (len(types), max(named), sum(named)) == (201, 50, 500)
    assert sum(each.handled for each in types) == 100 + 299 * 3


async def test_another_thread_can_scrape_the_collector() -> None:
    registry = CollectorRegistry()
    async with ActorSystem() as system:
        registry.register(system.metrics_collector())
        system.spawn(Behaviors.ignore(), "worker-1")
        text = await anyio.to_thread.run_sync(generate_latest, registry)
    assert f'casty_running_actors{{kind="actor",node="{system.name}",type="worker-*"}} 1.0' in text.decode()


async def test_collector_has_no_metrics_outside_the_block() -> None:
    system = ActorSystem()
    collector = system.metrics_collector()
    assert list(collector.collect()) == []
    async with system:
        assert list(collector.collect())
    assert list(collector.collect()) == []
