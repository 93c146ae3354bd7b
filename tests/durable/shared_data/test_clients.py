"""Shared data of clients: they read, change and follow values through their contact."""

from typing import Any

import anyio
import anyio.to_thread
import pytest
import trio

from casty_trio import ActorRef, Behaviors, ClusterClient
from casty_trio._base.errors import NotSupportedOnClientError, ProtocolError
from casty_trio._base.interfaces.shared_data import Delta, ValueChange
from casty_trio._wire.serialization.refs import pack_singleton
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio._wire.transport import messages
from casty_trio.errors import NotConnectedError, NotEnoughNodesError, OutcomeUnknownError, RequestRefusedError, SettingsError
from casty_trio.events import Disconnected
from casty_trio.settings import AccessSettings
from tests.client.node_in_thread import NodeInThread
from tests.cluster.membership.simulated_clusters import NAME as CLUSTER, PORT, Cluster
from tests.durable.shared_data.programs import THREE, Contact, Unknown, User, with_client
from tests.helpers.internals import node_of
from tests.sim.shop import NAME, small_link


def test_client_changes_values_of_all_kinds() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        data, node_data = client.data, nodes.systems["n3"].data
        await data.flag("on").switch(True)
        await data.counter("count").add(2)
        await data.counter("count").add(3)
        await data.register("last", User).set(User("ann"))
        await data.set("users", User).add(User("ann"))
        await data.set("users", User).add(User("bob"))
        await data.set("users", User).remove(User("ann"))
        await data.map("scores").counter("ann").add(7)
        await data.map("scores").flag("bob").switch(True)
        await data.map("scores").remove("bob")
        await data.register("old", User).set(User("ann"))
        await data.register("old", User).delete()
        await data.set("old users", User).add(User("ann"))
        await data.set("old users", User).delete()
        await data.flag("done").switch(True, write="all")
        assert node_data.register("old", User).value is None
        assert not node_data.set("old users", User).value
        assert node_data.flag("on").value
        assert node_data.counter("count").value == await data.counter("count").read() == 5
        assert node_data.register("last", User).value == await data.register("last", User).read() == User("ann")
        assert node_data.set("users", User).value == await data.set("users", User).read("local") == {User("bob")}
        assert node_data.map("scores").value == await data.map("scores").read("all") == {"ann": 7}

    with_client(scenario)


def test_client_and_node_encode_items_equally() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        users = nodes.systems["n1"].data.set("users", User)
        await users.add(User("ann"))
        await client.data.set("users", User).remove(User("ann"))
        assert not users.value

    with_client(scenario)


def test_client_follows_a_value_after_its_contact_has_left() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        numbers = nodes.systems["n3"].data.set("numbers", int)
        async with client.data.set("numbers", int).changes() as values:
            assert await anext(values) == set()
            await numbers.add(1)
            assert await anext(values) == {1}
            nodes.sim.host("n1").terminate()
            await nodes.wait_ended("n1")
            await numbers.add(2)
            assert await anext(values) == {1, 2}
            await trio.sleep(100)
            await numbers.add(3)
            with trio.fail_after(1):
                assert await anext(values) == {1, 2, 3}

    with_client(scenario)


def test_client_that_follows_a_value_does_not_delay_leaving() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        async def follow() -> None:
            async with client.data.flag("on").changes() as values:
                async for _ in values:
                    pass

        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            await trio.sleep(1)
            with trio.fail_after(1.5):
                await nodes.systems["n1"].leave()
            nursery.cancel_scope.cancel()

    with_client(scenario)


def test_node_keeps_no_state_after_a_client_stops_following() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        flag = client.data.flag("on")

        async def follow() -> None:
            async with flag.changes() as values:
                async for _ in values:
                    pass

        for _ in range(5):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(follow)
                await trio.sleep(0.5)
                nursery.cancel_scope.cancel()
        await trio.sleep(0.5)
        assert not nodes.systems["n1"]._cluster.data._changes

    with_client(scenario)


def test_node_encodes_a_value_once_for_many_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded, pack = list[object](), messages.pack

    def record(value: object) -> bytes:
        if isinstance(value, Delta):
            encoded.append(value)
        return pack(value)

    monkeypatch.setattr(messages, "pack", record)

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        users = client.data.set("users", str)
        await users.add("ann")
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(users.read)
        assert len(encoded) == 1

    with_client(scenario)


def test_node_encodes_no_value_while_another_one_waits_for_room(monkeypatch: pytest.MonkeyPatch) -> None:
    waiting, pack = list[int](), messages.pack

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        [connected] = node_of(nodes.systems["n1"]).clients.clients.values()

        def record(value: object) -> bytes:
            if isinstance(value, Delta):
                waiting.append(connected.connections[0].link.statistics().waiting)
            return pack(value)

        strings = [client.data.register(f"text {number}", str) for number in range(50)]
        for text in strings:
            await text.set("x" * 4_000)
        monkeypatch.setattr(messages, "pack", record)
        async with trio.open_nursery() as nursery:
            for text in strings:
                nursery.start_soon(text.read, "local")
        assert waiting == [0] * 50

    with_client(scenario, settings=small_link())


def test_client_of_a_minority_gets_an_error() -> None:
    """V3: changes and reads with the level "majority" fail. The change stays in the local copy."""

    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        nodes.split(["n1"], ["n2", "n3"])
        users = client.data.set("users", str)
        with pytest.raises(NotEnoughNodesError, match="2 of 3 nodes are needed, and only 1 have the change in time"):
            await users.add("ann", write="majority", timeout=2.0)
        with pytest.raises(NotEnoughNodesError, match="2 of 3 nodes are needed, and only 1 have replied in time"):
            await users.read(timeout=2.0)
        assert await users.read("local") == {"ann"}

    with_client(scenario, downing=None)


def test_requests_fail_or_wait_when_the_contact_has_crashed() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        count = client.data.counter("count")
        await count.add(5, write="all")
        nodes.sim.host("n1").crash()
        with pytest.raises(OutcomeUnknownError, match="no node has confirmed the change of 'count' within 1 s"):
            await count.add(timeout=1.0)
        with pytest.raises(NotEnoughNodesError, match="no node has replied about 'count' within 1 s"):
            await count.read(timeout=1.0)
        assert await count.read(timeout=30.0) == 5

    with_client(scenario)


def test_change_that_no_node_confirms_fails_at_its_timeout() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        nodes.sim.host("n1").crash()
        with trio.fail_after(1.001), pytest.raises(OutcomeUnknownError):
            await client.data.flag("on").switch(True, timeout=1.0)

    with_client(scenario)


def test_change_that_was_not_sent_fails_with_not_connected_error() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        for name in THREE:
            nodes.sim.host(name).crash()
        async with client.events(Disconnected) as events:
            await anext(events)
        with trio.fail_after(1.001), pytest.raises(NotConnectedError, match="the message was not sent"):
            await client.data.flag("on").switch(True, timeout=1.0)

    with_client(scenario)


def test_read_without_a_reply_fails_at_its_timeout() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        nodes.sim.host("n1").crash()
        with trio.fail_after(1.001), pytest.raises(NotEnoughNodesError):
            await client.data.flag("on").read(timeout=1.0)

    with_client(scenario)


def test_names_in_requests_have_a_maximum_length() -> None:
    for request in (messages.ReadValue("x" * 2_000, "", None, 1, 1.0), messages.FollowValue("x", "x" * 2_000, None)):
        with pytest.raises(ProtocolError, match="Expected `str` of length <= 1000"):
            messages.unpack(messages.DataRequest, messages.pack(messages.DataRequest(1, None, request)))


def test_wrong_use_is_refused() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        users = client.data.set("users", str)
        await users.add("ann")
        with pytest.raises(NotSupportedOnClientError, match="a client has no copy of 'users': use"):
            _ = users.value
        with pytest.raises(RequestRefusedError, match="the counter 'users' cannot be used: the name belongs to a set"):
            await client.data.counter("users").add()
        with pytest.raises(RequestRefusedError, match="cannot contain a value of 70011 bytes: at most 65536 are allowed"):
            await users.add("x" * 70_000)
        level: Any = "most"
        with pytest.raises(SettingsError, match="level must be 'local', 'majority', 'all', or a number of nodes"):
            await users.read(level)

    with_client(scenario)


def test_node_restricts_access_of_clients() -> None:
    async def read_only(nodes: Cluster, client: ClusterClient) -> None:
        assert not await client.data.flag("on").read()
        with pytest.raises(RequestRefusedError, match="clients cannot change shared values here"):
            await client.data.flag("on").switch(True)

    async def refused(nodes: Cluster, client: ClusterClient) -> None:
        with pytest.raises(RequestRefusedError, match="clients cannot use shared values here"):
            await client.data.flag("on").read()

    with_client(read_only, settings=AccessSettings(client_data="read"))
    with_client(refused, settings=AccessSettings(client_data="none"))


def test_node_refuses_a_malformed_value() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        access = client._parts.data
        for payload in (b"\xc1", access.codec.encode("ann")[:-1], b""):
            with pytest.raises(RequestRefusedError):
                await access.change(ValueChange("users", "", "set", "add", payload), "local", 1.0)
        with pytest.raises(RequestRefusedError, match="no type is registered here"):
            await client.data.set("users", Unknown).add(Unknown())
        with pytest.raises(RequestRefusedError, match="a map has no content of its own"):
            await access.change(ValueChange("scores", "ann", "map", "add"), "local", 1.0)
        with pytest.raises(RequestRefusedError, match="this change of a flag has no item"):
            await access.change(ValueChange("on", "", "flag", "add", b"junk"), "local", 1.0)
        kind: Any = "heap"
        with pytest.raises(OutcomeUnknownError):  # the node closes the connection
            await access.change(ValueChange("users", "", kind, "add"), "local", 1.0)
        assert nodes.systems["n1"].data.set("users", str).value == set()

    with_client(scenario)


def test_client_cannot_store_a_forged_ref() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        private: ActorRef[User] = nodes.systems["n1"].spawn(Behaviors.receive(lambda ctx, message: None))
        access = client._parts.data
        own: Any = access.codec
        codec = StateCodec(own.codec, lambda ref: pack_singleton(ref.address), own.read_ref, foreign=True)
        change = ValueChange("contact", "", "register", "add", codec.encode(Contact(private), check=False))
        with pytest.raises(RequestRefusedError, match="a client cannot store a ref of extension type 6"):
            await access.change(change, "local", 1.0)

    with_client(scenario)


def test_iteration_of_changes_ends_with_the_client() -> None:
    async def scenario(nodes: Cluster, client: ClusterClient) -> None:
        async with ClusterClient([("n2", PORT)], CLUSTER, env=nodes.sim.env("other")) as other:
            changes = other.data.flag("on").changes()
            values = await changes.__aenter__()
            assert not await anext(values)
        assert [on async for on in values] == []
        await changes.__aexit__(None, None, None)

    with_client(scenario)


@pytest.mark.anyio
async def test_client_follows_values_on_trio_and_asyncio() -> None:
    node = NodeInThread()
    try:
        async with ClusterClient([("127.0.0.1", node.port)], NAME) as client:
            numbers = client.data.set("numbers", int)
            async with numbers.changes() as values:
                assert await anext(values) == set()
                await numbers.add(1, write="majority")
                assert await anext(values) == {1} == await numbers.read()
    finally:
        await anyio.to_thread.run_sync(node.stop)
