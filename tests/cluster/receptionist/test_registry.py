"""The replicated registry: all nodes agree in the end, even if messages are lost or late (R1)."""

import random
from math import inf
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings, strategies as st

from casty_trio._base.errors import ProtocolError
from casty_trio._cluster.receptionist import registry as buckets
from casty_trio._cluster.receptionist.registry import (
    MAX_TEXT,
    BucketDelta,
    BucketVersions,
    FullBucket,
    Message,
    Registry,
    RegistryEntry,
    RequestBuckets,
)
from casty_trio._wire.transport.messages import MAX_ENTRIES, MAX_PATH_LENGTH
from casty_trio.errors import UsageError

ONE, TWO, THREE = 11, 22, 33
EMPTY = BucketVersions(((ONE, 0),), whole=False)


def entry(key: str, number: int = 1, group: str = "") -> RegistryEntry:
    return RegistryEntry(key, f"/{number}", number, group)


class Node:
    """A registry whose methods return their effects: messages with their receivers, and changed keys."""

    def __init__(self, uid: int, *others: int) -> None:
        self._effects: list[Any] = []
        self.registry = Registry(
            uid, 1.0, lambda to, message: self._effects.append((to, message)), lambda keys: self._effects.append(keys)
        )
        self.call("set_members", 0.0, (uid, *others))
        for other in others:
            self.call("receive", other, FullBucket(other, 0, ()))

    def call(self, method: str, *args: Any) -> list[Any]:
        getattr(self.registry, method)(*args)
        effects, self._effects[:] = self._effects[:], []
        return effects


def entries_of(node: Registry, key: str) -> list[tuple[int, RegistryEntry]]:
    return sorted(node.remote_entries(key))


# --- One node ---------------------------------------------------------------------------------------------------------


def test_flush_sends_changes_to_all_members_as_one_delta() -> None:
    one = Node(ONE, THREE, TWO)
    assert one.call("flush") == []
    for _ in range(2):
        one.registry.add(entry("a"))
    one.registry.add(entry("b", 2))
    for _ in range(2):
        one.registry.remove(entry("b", 2))
    delta = BucketDelta(0, 3, (entry("a"),), ())
    assert one.call("flush") == [(TWO, delta), (THREE, delta)]
    assert one.registry.own == (entry("a"),)
    one.registry.remove(entry("a"))
    one.registry.add(entry("a"))
    assert one.call("flush") == [
        (TWO, BucketDelta(3, 5, (), ())),
        (THREE, BucketDelta(3, 5, (), ())),
    ]
    assert one.registry.versions() == ((ONE, 5),)


def test_delta_with_unknown_base_requests_the_full_bucket() -> None:
    one = Node(ONE, TWO)
    assert one.call("receive", TWO, BucketDelta(0, 2, (entry("a"), entry("b", 2)), ())) == [("a", "b")]
    assert one.call("receive", TWO, BucketDelta(0, 2, (entry("a"), entry("b", 2)), ())) == []
    assert one.call("receive", TWO, BucketDelta(2, 3, (entry("a"),), (entry("b", 2), entry("c", 3)))) == [("b",)]
    assert one.call("receive", TWO, BucketDelta(4, 5, (entry("d"),), ())) == [(TWO, RequestBuckets((TWO,)))]
    assert one.call("receive", TWO, FullBucket(TWO, 5, (entry("d"), entry("a")))) == [("d",)]
    assert one.call("receive", TWO, FullBucket(TWO, 5, ())) == [], "a bucket of the same version has the same content"
    assert one.call("receive", TWO, FullBucket(TWO, 4, ())) == []
    assert one.registry.remote_keys() == ("a", "d")
    assert entries_of(one.registry, "d") == [(TWO, entry("d"))]


def test_deltas_behind_a_missed_one_request_the_full_bucket_once_in_each_interval() -> None:
    one = Node(ONE, TWO)
    request = [(TWO, RequestBuckets((TWO,)))]
    assert one.call("receive", TWO, BucketDelta(1, 2, (), ())) == request
    assert one.call("receive", TWO, BucketDelta(2, 3, (), ())) == []
    one.call("tick", 1.0)
    assert one.call("receive", TWO, BucketDelta(3, 4, (), ())) == request


def test_entries_of_non_members_are_ignored_or_removed() -> None:
    one = Node(ONE, TWO)
    assert one.call("receive", THREE, FullBucket(THREE, 1, (entry("a"),))) == []
    assert one.call("receive", TWO, FullBucket(THREE, 1, (entry("a"),))) == []
    assert one.call("receive", TWO, FullBucket(ONE, 1, (entry("a"),))) == [], "other nodes cannot change this node's bucket"
    one.call("receive", TWO, FullBucket(TWO, 1, (entry("a"), entry("b"))))
    one.call("receive", TWO, BucketVersions(((TWO, 1),), whole=True))
    assert one.call("set_members", 1.0, (ONE, TWO, THREE)) == [(THREE, EMPTY), (THREE, RequestBuckets((THREE,)))]
    one.call("receive", THREE, FullBucket(THREE, 1, (entry("a"), entry("a", 2))))
    assert one.call("set_members", 1.0, (ONE, THREE)) == [("a", "b")]
    assert entries_of(one.registry, "a") == [(THREE, entry("a")), (THREE, entry("a", 2))]
    assert one.call("set_members", 1.0, ()) == [("a",)]
    assert one.registry.remote_keys() == ()
    assert one.registry.next_wakeup == inf


def test_entries_of_removed_members_are_gone_before_the_report() -> None:
    one = Registry(ONE, 1.0, lambda to, message: None, lambda keys: reported.append([*one.remote_entries("a")]))
    reported: list[Any] = []
    one.set_members(0.0, (ONE, TWO, THREE))
    for uid in (TWO, THREE):
        one.receive(uid, FullBucket(uid, 1, (entry("a"),)))
    reported.clear()
    one.set_members(1.0, (ONE,))
    assert reported == [[]]


def test_new_members_and_new_connections_get_the_version() -> None:
    one = Node(ONE, TWO)
    assert one.call("connected", TWO) == [(TWO, EMPTY)]
    one.registry.add(entry("a"))
    one.call("flush")
    versions = BucketVersions(((ONE, 1),), whole=False)
    assert one.call("connected", TWO) == [(TWO, versions)]
    assert one.call("connected", THREE) == []
    assert one.call("set_members", 0.0, (ONE, TWO, THREE)) == [(THREE, versions), (THREE, RequestBuckets((THREE,)))]
    three = Node(THREE, ONE)
    assert three.call("receive", ONE, versions) == [(ONE, RequestBuckets((ONE,)))]
    assert one.call("receive", THREE, RequestBuckets((ONE, ONE, 99))) == [(THREE, FullBucket(ONE, 1, (entry("a"),)))]
    assert three.call("receive", ONE, FullBucket(ONE, 1, (entry("a"),))) == [("a",)]
    assert three.call("receive", ONE, versions) == []


def test_bucket_of_a_new_member_is_requested_until_that_member_sends_it() -> None:
    two = Node(TWO, THREE)
    two.call("set_members", 0.0, (ONE, TWO, THREE))
    request = RequestBuckets((ONE,))
    assert two.call("receive", ONE, EMPTY) == [(ONE, request)]
    two.call("receive", THREE, FullBucket(ONE, 0, ()))
    assert two.call("tick", 1.0) == [(ONE, request)]
    [(_, reply)] = Node(ONE, TWO).call("receive", TWO, request)
    two.call("receive", ONE, reply)
    assert two.call("tick", 2.0) == []


def test_bucket_of_a_removed_member_is_not_awaited() -> None:
    one = Node(ONE)
    one.call("set_members", 0.0, (ONE, TWO, THREE))
    one.call("set_members", 0.0, (ONE, THREE))
    assert one.registry.awaited == {THREE}


def test_node_compares_with_members_in_turn() -> None:
    one = Node(TWO, ONE, THREE)
    assert one.registry.next_wakeup == 1.0
    assert one.call("tick", 0.5) == []
    assert one.call("tick", 1.0) == [], "all buckets are empty"
    one.registry.add(entry("a"))
    one.call("flush")
    messages = [one.call("tick", float(second)) for second in range(2, 5)]
    versions = BucketVersions(((TWO, 1),), whole=True)
    assert messages == [[(THREE, versions)], [(ONE, versions)], [(THREE, versions)]]


def test_comparison_exchanges_newer_buckets_in_both_directions() -> None:
    one = Node(ONE, TWO, THREE)
    one.registry.add(entry("a"))
    one.call("flush")
    one.call("receive", THREE, FullBucket(THREE, 4, (entry("c"),)))
    assert one.call("receive", TWO, BucketVersions(((TWO, 3), (THREE, 2)), whole=True)) == [
        (TWO, FullBucket(ONE, 1, (entry("a"),))),
        (TWO, FullBucket(THREE, 4, (entry("c"),))),
        (TWO, RequestBuckets((TWO,))),
    ]
    one.call("receive", TWO, FullBucket(TWO, 9, ()))
    versions = BucketVersions(((ONE, 1), (THREE, 4)), whole=True)
    assert one.call("receive", TWO, versions) == [], "a node does not need its own bucket"


def test_unsent_changes_do_not_cause_a_whole_bucket_to_be_sent() -> None:
    one = Node(ONE, TWO)
    one.registry.add(entry("a"))
    one.call("flush")
    one.registry.add(entry("b"))
    versions = BucketVersions(((ONE, 1),), whole=True)
    assert one.call("tick", 1.0) == [(TWO, versions)]
    assert one.call("receive", TWO, versions) == []


def test_next_delta_applies_to_the_whole_bucket_that_was_sent() -> None:
    one = Node(ONE, TWO)
    one.registry.add(entry("a"))
    assert one.call("receive", TWO, RequestBuckets((ONE,)))[-1] == (TWO, FullBucket(ONE, 1, (entry("a"),)))
    one.registry.add(entry("b"))
    assert one.call("flush") == [(TWO, BucketDelta(1, 2, (entry("b"),), ()))]


def test_node_exceeds_a_false_version_of_its_own_bucket() -> None:
    one = Node(ONE, TWO)
    one.registry.add(entry("a"))
    assert one.call("receive", TWO, BucketVersions(((ONE, 7),), whole=False)) == []
    assert one.call("flush") == [(TWO, BucketDelta(0, 8, (entry("a"),), ()))]
    assert one.registry.versions() == ((ONE, 8),)
    one.call("receive", TWO, BucketVersions(((ONE, buckets.LAST_VERSION),), whole=False))
    assert one.registry.versions() == ((ONE, 8),), "there is no higher version"


def test_size_of_a_bucket_is_limited() -> None:
    one = Node(ONE, TWO)
    entries = [RegistryEntry("k", f"/{number}", number) for number in range(1, MAX_ENTRIES + 1)]
    assert one.call("receive", TWO, BucketDelta(0, 1, tuple(entries), ())) == [("k",)]
    with pytest.raises(ProtocolError, match="more than 20000 entries"):
        one.call("receive", TWO, BucketDelta(1, 2, (entry("x"),), ()))
    assert len(entries_of(one.registry, "k")) == MAX_ENTRIES
    assert one.call("receive", TWO, BucketDelta(1, 2, (entry("x"),), (entries[0],))) == [("k", "x")]
    size = RegistryEntry("k" * 255, "/" + "ü" * 2_000, 1).size
    large = [RegistryEntry("k" * 255, "/" + "ü" * 2_000, number) for number in range(1, MAX_TEXT // size + 1)]
    excess = RegistryEntry("k" * 255, "/" + "ü" * 2_000, 9_999)
    assert one.call("receive", TWO, FullBucket(TWO, 3, tuple(large)))
    with pytest.raises(ProtocolError, match="1048576 bytes of text"):
        one.call("receive", TWO, FullBucket(TWO, 4, (*large, excess)))
    assert len(entries_of(one.registry, "k" * 255)) == len(large)
    two = Node(TWO)
    for each in large:
        two.registry.add(each)
    two.registry.check_room(entry("a"))
    for refused in (excess, RegistryEntry("a", "/" + "x" * MAX_PATH_LENGTH, 1)):
        with pytest.raises(UsageError, match="cannot be registered"):
            two.registry.add(refused)
    two.registry.remove(large[0])
    two.registry.add(excess)


@pytest.mark.parametrize(
    "message",
    [
        FullBucket(7, 3, (entry("a", 1, "g"),)),
        BucketDelta(1, 2, (entry("a"),), (entry("b"),)),
        BucketVersions(((7, 3), (8, 1)), whole=True),
        RequestBuckets((7, 8)),
    ],
    ids=lambda message: type(message).__name__,
)
def test_message_survives_packing(message: Message) -> None:
    assert buckets.unpack(buckets.pack(message)) == message


@pytest.mark.parametrize(
    "message",
    [
        FullBucket(0, 3, ()),
        FullBucket(7, -1, ()),
        FullBucket(7, 2**62 + 1, ()),
        FullBucket(7, 1, (RegistryEntry("a" * 256, "/a", 1),)),
        FullBucket(7, 1, (RegistryEntry("a", "", 1),)),
        FullBucket(7, 1, (RegistryEntry("a", "/" + "a" * MAX_PATH_LENGTH, 1),)),
        FullBucket(7, 1, (RegistryEntry("a", "/a", 0),)),
        FullBucket(7, 1, (entry("a"),) * (MAX_ENTRIES + 1)),
        RequestBuckets(tuple(range(1, 10_002))),
    ],
    ids=lambda message: type(message).__name__,
)
def test_messages_beyond_the_limits_are_malformed(message: Message) -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        buckets.unpack(buckets.pack(message))


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x90", b"\x92\x03\x90", b"\x93\x09\x01\x01"])
def test_invalid_bytes_are_malformed(body: bytes) -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        buckets.unpack(body)


# --- Many nodes -------------------------------------------------------------------------------------------------------


class Network:
    """Nodes on a network that loses and delays messages, but keeps the order between two nodes."""

    def __init__(self, rng: random.Random, count: int) -> None:
        self.rng = rng
        self.now = 0.0
        self.nodes = {uid: self.new_node(uid) for uid in range(1, count + 1)}
        self.links: dict[tuple[int, int], list[bytes]] = {}
        self.cut: set[frozenset[int]] = set()
        self.permanent: set[int] = set()  # nodes that are not replaced
        self.last_number = 0

    def new_node(self, uid: int) -> Registry:
        def send(to: int, message: Message) -> None:
            self.links.setdefault((uid, to), []).append(buckets.pack(message))

        return Registry(uid, 1.0, send, lambda keys: None)

    def step(self) -> None:
        """One random change, delivery or fault."""
        uid = self.rng.choice(sorted(self.nodes))
        node = self.nodes[uid]
        match self.rng.randint(0, 9):
            case 0 | 1:
                self.last_number += 1
                node.add(entry(self.rng.choice("abc"), self.last_number))
            case 2:
                if node.own:
                    node.remove(self.rng.choice(node.own))
            case 3 | 4:
                node.flush()
            case 5:
                self.tick()
            case 6:
                node.set_members(self.now, self.rng.sample(sorted(self.nodes), k=2))
            case 7:
                other = self.rng.choice(sorted(self.nodes))
                self.links.pop((uid, other), None)  # a connection breaks and is replaced
                node.connected(other)
            case 8 if len(self.nodes) > 2 and self.rng.random() < 0.2 and uid not in self.permanent:
                self.nodes[max(self.nodes) + 1] = self.new_node(max(self.nodes) + 1)
                del self.nodes[uid]
            case _:
                self.deliver(self.rng.random() < 0.2)

    def tick(self) -> None:
        self.now += 0.5
        for uid in sorted(self.nodes):
            self.nodes[uid].tick(self.now)

    def deliver(self, lose: bool = False) -> bool:
        waiting = sorted(link for link, messages in self.links.items() if messages)
        if not waiting:
            return False
        sender, to = link = self.rng.choice(waiting)
        body = self.links[link].pop(0)
        if not lose and to in self.nodes and frozenset(link) not in self.cut:
            self.nodes[to].receive(sender, buckets.unpack(body))
        return True

    def settle(self, rounds: int) -> None:
        """Exchange messages without losses, after all nodes know the members."""
        for node in self.nodes.values():
            node.set_members(self.now, self.nodes)
        for _ in range(rounds):
            for node in self.nodes.values():
                node.flush()
            self.now += 0.5
            self.tick()
            while self.deliver():
                pass

    def check(self) -> None:
        """R1: each node has exactly the entries that the other nodes have registered."""
        for uid, node in self.nodes.items():
            known = {key: entries_of(node, key) for key in node.remote_keys()}
            expected: dict[str, list[tuple[int, RegistryEntry]]] = {}
            for other, owner in sorted(self.nodes.items()):
                for each in owner.own:
                    if other != uid:
                        expected.setdefault(each.key, []).append((other, each))
            assert known == {key: sorted(entries) for key, entries in expected.items()}


@settings(suppress_health_check=[HealthCheck.too_slow])
@given(st.integers(0, 2**32), st.integers(2, 5))
def test_all_registries_converge(seed: int, count: int) -> None:
    """R1: after lost and late messages, and nodes that joined or were removed."""
    network = Network(random.Random(seed), count)
    for _ in range(200):
        network.step()
    network.settle(rounds=2 * len(network.nodes))
    network.check()
    versions = [node.versions() for node in network.nodes.values()]
    network.settle(rounds=5)
    assert [node.versions() for node in network.nodes.values()] == versions, "idle nodes make no new versions"
    assert len(set(versions)) == 1


@given(st.integers(0, 2**32))
def test_disconnected_nodes_exchange_entries_through_a_third(seed: int) -> None:
    """R1."""
    network = Network(random.Random(seed), 4)
    network.cut.add(frozenset((1, 2)))
    network.permanent = {1, 2}
    for _ in range(100):
        network.step()
    network.settle(rounds=3 * len(network.nodes))
    network.check()
