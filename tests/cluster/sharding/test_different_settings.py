"""Nodes that spawn a type with different settings: the first settings win, and no entity runs twice (S5)."""

import random
from contextlib import suppress
from typing import Any

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem, ShardEnvelope
from casty_trio._base.errors import ShardCountError
from casty_trio._cluster.sharding.region import Region
from casty_trio.errors import AskTimeoutError
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import Cluster, cluster
from tests.cluster.sharding.several_nodes import Log, recorded_carts, recording
from tests.helpers.long_cases import long_after
from tests.sim.shop import Carts, GetAll, Put, entity_request

IDS = [f"user-{number}" for number in range(12)]
NO_HOST = "no member hosts 'cart': its messages wait until one spawns it without proxy=True"


async def all_reply(nodes: Cluster, refs: dict[str, Carts], name: str, timeout: float = 5.0) -> bool:
    """Return whether all entities reply to this node; False if the type is refused."""
    try:
        for entity in IDS:
            await nodes.systems[name].ask(refs[name], entity_request(entity, GetAll), timeout=timeout)
    except ShardCountError:
        return False
    return True


async def assert_times_out(nodes: Cluster, refs: dict[str, Carts]) -> None:
    """Assert that an ask waits for a host. The message stays in the buffer of the node."""
    with pytest.raises(AskTimeoutError):
        await all_reply(nodes, refs, "n1", 1.0)


def opener_with(log: Log, refs: dict[str, Carts], settings_of: dict[str, dict[str, Any]]) -> Any:
    def spawn(system: ClusteredActorSystem) -> None:
        settings = {"num_shards": 6, **settings_of[system.node_id]}
        refs[system.node_id] = system.spawn(Behaviors.sharded(recording(log, system.node_id), **settings), "cart")

    return spawn


def run(scenario: Any, seed: int = 1) -> None:
    async def body(sim: Simulation) -> None:
        async with cluster(sim, "n1") as nodes:
            await scenario(nodes)

    simulate(body, seed)


@pytest.mark.parametrize("other_settings", long_after(2, [{"role": "x"}, {"num_shards": 7}, {"role": "x", "num_shards": 7}]))
def test_node_with_other_settings_is_refused(other_settings: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    """S5: also after another node has become the coordinator."""

    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        spawn = opener_with(log, refs, {"n1": {}, "n2": other_settings, "n3": {}, "n4": other_settings})
        await nodes.form("n1", on_start=spawn)
        await trio.sleep(5)
        nodes.start("n2", on_start=spawn, roles=("x",))
        await nodes.wait_formed("n1", "n2")
        nodes.start("n3", on_start=spawn)
        nodes.start("n4", roles=("x",))
        await nodes.wait_formed("n1", "n2", "n3", "n4")
        await trio.sleep(5)
        assert [await all_reply(nodes, refs, name) for name in ("n1", "n2", "n3")] == [True, False, True]
        nodes.sim.host("n1").terminate()
        await nodes.wait_ended("n1")
        await trio.sleep(10)
        spawn(nodes.systems["n4"])
        await trio.sleep(5)
        assert [await all_reply(nodes, refs, name) for name in ("n2", "n3", "n4")] == [False, True, False]

    run(scenario)
    role = "the role 'x'" if "role" in other_settings else "no role"
    refusal = f"n2: this node cannot host 'cart' with {other_settings.get('num_shards', 6)} shards and {role}"
    assert any(f"{refusal}: others have it with 6 shards and no role" in each for each in caplog.messages)


def test_messages_to_a_refused_type_do_not_multiply_its_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals = list[float]()
    reject = Region._reject

    def count(region: Region, reason: str) -> None:
        refusals.append(trio.current_time())
        reject(region, reason)

    monkeypatch.setattr(Region, "_reject", count)

    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await nodes.form("n1", "n2", on_start=opener_with(log, refs, {"n1": {}, "n2": {"num_shards": 7}}))
        for _ in range(40):
            refs["n2"].tell(ShardEnvelope("user-1", Put(1)))
            await trio.sleep(0.05)
        await trio.sleep(2.5)
        refusals.clear()
        await trio.sleep(10)
        assert len(refusals) <= 5

    run(scenario)


def test_type_can_have_another_role_after_it_stopped_everywhere() -> None:
    """S5: nodes that spawn it with the old role are refused then."""

    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await nodes.form("n1", "n2", on_start=opener_with(log, refs, {"n1": {}, "n2": {}}), roles=("x",))
        await trio.sleep(2)
        assert await all_reply(nodes, refs, "n2")
        for name in ("n1", "n2"):
            await nodes.systems[name].stop(refs[name])
        await trio.sleep(10)
        role: dict[str, dict[str, Any]] = {"n1": {}, "n2": {"role": "x"}}
        opener_with(log, refs, role)(nodes.systems["n2"])
        await trio.sleep(5)
        assert await all_reply(nodes, refs, "n2")
        opener_with(log, refs, role)(nodes.systems["n1"])
        await trio.sleep(5)
        assert [await all_reply(nodes, refs, name) for name in ("n1", "n2")] == [False, True]

    run(scenario)


@pytest.mark.parametrize("other_settings", [{"num_shards": 7}, {"role": "x"}])
def test_shards_of_a_refused_node_take_messages_elsewhere(other_settings: dict[str, Any]) -> None:
    """S3: the new owner starts them after the previous owner has been refused."""

    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await nodes.form("n1", "n2", "n3", on_start=recorded_carts(log, refs), roles=("x",))
        await trio.sleep(5)
        assert await all_reply(nodes, refs, "n1")
        nodes.split(["n1"], ["n2"])
        await nodes.systems["n3"].stop(refs["n3"])
        opener_with(log, refs, {"n3": other_settings})(nodes.systems["n3"])
        await trio.sleep(0.5)
        nodes.heal(["n1"], ["n2"])
        await trio.sleep(5)
        assert [await all_reply(nodes, refs, name) for name in ("n1", "n2", "n3")] == [True, True, False]

    run(scenario)


@pytest.mark.long
def test_shards_that_do_not_fit_into_a_message_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    """S5: the nodes go on without the type."""

    async def scenario(nodes: Cluster) -> None:
        link = LinkSettings(max_frame=1024, max_message=1024, queue=64 * 1024)
        spawn = opener_with(Log(), {}, {name: {"num_shards": 1_000} for name in ("n1", "n2")})
        await nodes.form("n1", "n2", settings=link)
        for system in nodes.systems.values():
            spawn(system)
        await trio.sleep(20)
        assert not nodes.errors

    run(scenario)
    assert "the shards of 'cart' cannot be sent to the others: a message of" in caplog.text


def test_missing_role_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """S5: when the first message waits."""

    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await nodes.form("n1", on_start=recorded_carts(log, refs, role="gone"))
        assert "gone" not in caplog.text
        for _ in range(2):
            with pytest.raises(AskTimeoutError):
                await all_reply(nodes, refs, "n1")

    run(scenario)
    logged = [each for each in caplog.messages if "no member with the role 'gone' of 'cart' is up" in each]
    assert len(logged) == 1


def test_node_in_no_cluster_does_not_miss_a_role(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        nodes.start("n1", on_start=recorded_carts(log, refs, role="gone"), seed_nodes=[("n2", 2_000)])
        await nodes.wait_started("n1")
        await assert_times_out(nodes, refs)
        await trio.sleep(20)

    run(scenario)
    assert "gone" not in caplog.text


def test_type_without_a_host_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """S5: when a message has waited for some seconds. It is handled as soon as a member hosts the type."""

    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await nodes.form("n1", "n2", on_start=recorded_carts(log, refs, proxy=True))
        await assert_times_out(nodes, refs)
        assert NO_HOST not in caplog.text
        await trio.sleep(20)
        await assert_times_out(nodes, refs)
        await trio.sleep(20)
        assert caplog.text.count(NO_HOST) == 1
        await nodes.systems["n2"].stop(refs["n2"])
        recorded_carts(log, refs)(nodes.systems["n2"])
        await trio.sleep(5)
        assert await all_reply(nodes, refs, "n1")

    run(scenario)


def test_short_wait_for_a_host_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """S5: nodes usually spawn their types one after the other."""

    async def scenario(nodes: Cluster) -> None:
        log, refs = Log(), dict[str, Carts]()
        await nodes.form("n1", "n2")
        recorded_carts(log, refs, proxy=True)(nodes.systems["n1"])
        await assert_times_out(nodes, refs)
        recorded_carts(log, refs)(nodes.systems["n2"])
        await trio.sleep(20)
        assert await all_reply(nodes, refs, "n1")

    run(scenario)
    assert NO_HOST not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 25))
def test_different_settings_at_the_same_time_leave_one_owner(seed: int) -> None:
    """S1, S5: in any order, with any roles and with a crash, all hosts have the same settings in the end."""

    async def scenario(nodes: Cluster) -> None:
        rng, log, refs = random.Random(seed), Log(), dict[str, Carts]()
        names = ["n1", "n2", "n3", "n4"]
        candidates: list[dict[str, Any]] = [
            {},
            {"role": "x"},
            {"role": "y"},
            {"num_shards": 5},
            {"role": "x", "num_shards": 7},
        ]
        chosen = {name: rng.choice(candidates) for name in names}
        roles = {name: [each for each in ("x", "y") if rng.random() < 0.7] for name in names}
        for name in names:
            nodes.start(name, roles=roles[name])
        await nodes.wait_formed(*names)
        rng.shuffle(names)
        for name in names:
            await trio.sleep(rng.choice((0.0, 0.001, 0.01, 0.1, 1.0)))
            opener_with(log, refs, chosen)(nodes.systems[name])
            for entity in IDS:
                refs[name].tell(ShardEnvelope(entity, Put(1)))
        await trio.sleep(10)
        crashes = rng.random() < 0.5
        if crashes:
            nodes.sim.host(names[0]).terminate()
            await nodes.wait_ended(names[0])
            names = names[1:]
            await trio.sleep(10)
        hosted = {
            (settings.get("role", ""), settings.get("num_shards", 6))
            for name in names
            if not (settings := chosen[name]).get("role") or settings["role"] in roles[name]
        }
        replies = dict[str, bool]()
        for name in names:  # asks wait if no node has the role, or no node hosts the type
            with suppress(AskTimeoutError):
                replies[name] = await all_reply(nodes, refs, name)
        accepted = {tuple(chosen[name].items()) for name, replied in replies.items() if replied}
        assert len(accepted) <= 1
        for name in names if accepted else ():
            role = chosen[name].get("role")
            assert name in replies or (role and not any(role in roles[each] for each in names)), f"{name} is not refused"
        assert accepted or crashes or len(hosted) < len({tuple(chosen[name].items()) for name in names})
        assert all(len(where) <= 1 for where in log.live.values())

    run(scenario, seed)
