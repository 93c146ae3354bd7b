"""One name that is used for several kinds or classes: the change is refused at its sender, or it harms nobody (V5)."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import permutations
from typing import Any

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._base.interfaces.shared_data import SharedData, SharedValue, ValueChange, ValueName
from casty_trio._durable.shared_data import kind_conflicts, storage
from casty_trio._durable.shared_data.journal import Shape
from casty_trio.errors import RequestRefusedError, UsageError
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster
from tests.durable.shared_data.programs import Unknown, on_one_node, on_three_nodes, with_client, with_clusters
from tests.helpers.internals import services_of


@dataclass(frozen=True)
class Use:
    """A way to use the name "x": how to get the value, how to change it, and its content before and after the change."""

    open: Callable[[SharedData], SharedValue[Any]]
    change: Callable[..., Awaitable[None]]
    before: object
    after: object

    async def write(self, data: SharedData, **how: Any) -> None:
        await self.change(self.open(data), **how)


USES = {
    "flag": Use(lambda data: data.flag("x"), lambda x, **how: x.switch(True, **how), False, True),
    "counter": Use(lambda data: data.counter("x"), lambda x, **how: x.add(2, **how), 0, 2),
    "register": Use(lambda data: data.register("x", str), lambda x, **how: x.set("a", **how), None, "a"),
    "set of str": Use(lambda data: data.set("x", str), lambda x, **how: x.add("a", **how), set(), {"a"}),
    "set of int": Use(lambda data: data.set("x", int), lambda x, **how: x.add(1, **how), set(), {1}),
    "map": Use(lambda data: data.map("x"), lambda x, **how: x.flag("a").switch(True, **how), {}, {"a": True}),
}

each_pair = pytest.mark.parametrize(
    ("right", "wrong"), [pytest.param(USES[one], USES[other], id=f"{one}-{other}") for one, other in permutations(USES, 2)]
)


@each_pair
def test_change_of_another_kind_is_refused_at_its_sender(right: Use, wrong: Use) -> None:
    """V5"""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        owner, other = nodes.systems["n2"].data, nodes.systems["n3"].data
        wrong.open(other)
        await right.write(owner, write="all")
        with pytest.raises(UsageError, match="the name belongs to a"):
            await wrong.write(other, write="all")
        with pytest.raises(RequestRefusedError, match="the name belongs to a"):
            await wrong.write(client.data, write="all")
        with pytest.raises(RequestRefusedError, match="the name belongs to a"):
            await wrong.open(client.data).delete(write="all")
        assert right.open(owner).value == await right.open(client.data).read() == right.after

    with_client(scenario)


@pytest.mark.parametrize("right", USES)
def test_contact_refuses_other_kinds_while_its_value_is_empty(right: str) -> None:
    """V5"""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        USES[right].open(nodes.systems["n1"].data)
        for wrong in sorted(USES.keys() - {right}):
            with pytest.raises(RequestRefusedError, match="the name belongs to a"):
                await USES[wrong].write(client.data)
        await USES[right].write(client.data)

    with_client(scenario)


@each_pair
def test_client_cannot_take_a_name_from_the_nodes(right: Use, wrong: Use) -> None:
    """V5: the contact accepts the change, because the value is empty and only another node uses it."""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        await wrong.write(client.data, write="all")
        async with right.open(nodes.systems["n2"].data).changes() as values:
            assert await anext(values) == right.before
            await right.write(nodes.systems["n2"].data, write="all")
            assert await anext(values) == right.after == await right.open(client.data).read()

    with_client(scenario)


def test_stored_change_of_a_client_does_not_take_the_name_from_the_next_cluster() -> None:
    """V5, V4"""

    async def first(nodes: Cluster) -> None:
        async with ClusterClient([("n1", PORT)], NAME, env=nodes.sim.env("client")) as client:
            await client.data.map("limits").counter("ann").add(1)
        await trio.sleep(2 * storage.INTERVAL)

    async def second(nodes: Cluster) -> None:
        data = nodes.systems["n2"].data
        await data.flag("loaded").read("all")
        await data.register("limits", int).set(5)
        assert data.register("limits", int).value == 5

    with_clusters(first, second)


def test_kinds_that_two_nodes_write_at_the_same_time_both_stay_usable() -> None:
    """V5"""

    async def scenario(nodes: Cluster, one: SharedData, two: SharedData, three: SharedData) -> None:
        names, count = one.set("x", str), three.counter("x")
        nodes.split(["n1"], ["n3"])
        await names.add("ann")
        await count.add(1)
        nodes.heal(["n1"], ["n3"])
        await names.remove("ann", write="all")
        await names.add("bob", write="all")
        await count.add(1, write="all")
        assert (names.value, count.value) == (two.set("x", str).value, two.counter("x").value) == ({"bob"}, 2)

    on_three_nodes(scenario)


def test_emptied_set_stays_usable_after_another_node_has_used_its_name() -> None:
    """V5"""

    async def scenario(nodes: Cluster, one: SharedData, two: SharedData, three: SharedData) -> None:
        names = two.set("x", str)
        await one.set("x", str).add("ann", write="all")
        await one.set("x", str).remove("ann", write="all")
        await three.flag("x").switch(True, write="all")
        await names.add("bob")
        assert names.value == {"bob"}

    on_three_nodes(scenario)


def test_all_nodes_show_the_same_kind_under_a_name_of_a_map() -> None:
    async def scenario(nodes: Cluster, one: SharedData, two: SharedData, three: SharedData) -> None:
        nodes.split(["n1"], ["n3"])
        await one.map("x").register("ann", str).set("text")
        await three.map("x").counter("ann").add(1)
        nodes.heal(["n1"], ["n3"])
        assert [await data.map("x").read("all") for data in (one, two, three)] == [{"ann": 1}] * 3
        assert three.map("x").register("ann", str).value == "text"

    on_three_nodes(scenario)


def test_client_cannot_replace_the_content_of_a_register_by_another_class() -> None:
    """V5"""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        rate = nodes.systems["n1"].data.register("rate", float)
        await rate.set(0.5)
        for cls in (str, object):
            with pytest.raises(RequestRefusedError, match="the name belongs to a register of float"):
                await client.data.register("rate", cls).set("high")
        await client.data.register("rate", float).set(1)
        assert rate.value == 1
        await client.data.register("rate", float).set(None)
        assert rate.value is None

    with_client(scenario)


def test_set_of_objects_accepts_items_of_several_classes() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        things = nodes.systems["n2"].data.set("things", object)
        await things.add("one", write="all")
        await client.data.set("things", object).add(2, write="all")
        assert things.value == {"one", 2}

    with_client(scenario)


def test_item_of_an_unknown_class_is_left_out_until_the_program_declares_the_class() -> None:
    """V5"""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        await nodes.systems["n1"].data.map("x").set("things", Unknown).add(Unknown(), write="all")
        node = nodes.systems["n2"].data
        async with client.data.map("x").changes() as values:
            assert node.map("x").value == await anext(values) == {"things": set()}
            for data in (node, client.data):
                data.set("other", Unknown)
            assert node.map("x").value == await anext(values) == {"things": {Unknown()}}

    with_client(scenario)


def test_items_that_cannot_be_used_are_left_out_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """V5"""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        node = services_of(nodes.systems["n1"]).data
        things = nodes.systems["n1"].data.set("things", object)
        await things.add("ann")
        for payload in (b"\xc1", node.codec.encode([1]), node.codec.encode("bob").replace(b"str", b"int")):
            node.replicator.change_here(ValueChange("things", "", "set", "add", payload))
            assert things.value == {"ann"}

    with_client(scenario)
    [line] = [each for each in caplog.messages if "things" in each]
    assert line.startswith("n1: an item of the shared set 'things' is ignored: a stored state is damaged")


def test_deletion_of_a_client_leaves_the_other_kinds_of_a_name() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        flag, names = nodes.systems["n1"].data.flag("x"), nodes.systems["n2"].data.set("x", str)
        await client.data.flag("x").switch(True, write="all")
        await names.add("ann", write="all")
        await client.data.flag("x").delete(write="all")
        assert (flag.value, names.value) == (False, {"ann"})

    with_client(scenario)


def test_deleted_map_accepts_other_kinds_under_its_names() -> None:
    async def scenario(data: SharedData) -> None:
        await data.map("x").counter("ann").add(1)
        await data.map("x").delete()
        await data.map("x").flag("ann").switch(True)
        assert data.map("x").value == {"ann": True}

    on_one_node(scenario)


def test_node_remembers_the_kinds_of_a_limited_number_of_empty_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kind_conflicts, "MAX_USES", 2)

    async def scenario(data: SharedData) -> None:
        for name in "abc":
            data.flag(name)
        with pytest.raises(UsageError, match="the name belongs to a flag"):
            await data.counter("c").add()
        await data.counter("a").add()

    on_one_node(scenario)


def test_name_that_nodes_have_written_with_two_kinds_accepts_only_these() -> None:
    shapes = [Shape("counter", "", False), Shape("flag", "", False)]
    checker = kind_conflicts.KindChecker(lambda _key, _field: shapes, lambda _name: None)
    checker.declare(ValueName("x", "", "counter"))
    checker.check(ValueChange("x", "", "flag", "add"), by_client=False)
    with pytest.raises(UsageError, match="the name belongs to a counter"):
        checker.check(ValueChange("x", "", "map", "delete"), by_client=False)
