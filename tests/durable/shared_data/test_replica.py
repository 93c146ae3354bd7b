"""Replicas of shared values: they become equal in spite of lost messages, and no change is lost."""

import random
from collections import Counter, defaultdict, deque
from typing import Any

import msgspec
import pytest
import trio
from hypothesis import given, settings, strategies as st

from casty_trio._base.interfaces.shared_data import (
    DataAccess,
    Entry,
    Level,
    SharedData,
    ValueChange,
    ValueChanges,
    ValueName,
)
from casty_trio._durable.shared_data import crdt_replica
from casty_trio._durable.shared_data.crdt_replica import (
    KEPT_AUTHORS,
    Edit,
    Edits,
    Message,
    Replica,
    StatePart,
    edits_in_parts,
)
from casty_trio._durable.shared_data.views import ItemReader, View

NODES = 3


class PlainCodec:
    """Encodes values as they are."""

    def declare(self, cls: type) -> None: ...

    def encode(self, value: object) -> bytes:
        return msgspec.msgpack.encode(value)

    def name_of(self, cls: type) -> str:
        return cls.__name__


def new_view(name: ValueName) -> View:
    return View.create(name.kind, ItemReader(name, msgspec.msgpack.decode, pytest.fail), name.field)


class Node(DataAccess):
    """One replica with its values. A test decides when other nodes receive its changes."""

    def __init__(self, author: int) -> None:
        super().__init__(PlainCodec())
        self.replica = Replica(author, lambda key, field: None)
        self.clock = 0
        self.incoming: dict[int, deque[Message]] = defaultdict(deque)  # by sender; each keeps its order
        data = SharedData(self)
        self.flag, self.counter, self.register = data.flag("flag"), data.counter("counter"), data.register("register", int)
        self.set, self.map = data.set("set", int), data.map("map")

    @property
    def author(self) -> int:
        return self.replica.author

    def declare(self, name: ValueName) -> None: ...

    def value(self, name: ValueName) -> Any:
        view = new_view(name)
        view.apply(self.replica.entries(name.key, name.field))
        return view.value

    async def read(self, name: ValueName, level: Level, timeout: float) -> Any:
        raise NotImplementedError

    def changes(self, name: ValueName) -> ValueChanges[Any]:
        raise NotImplementedError

    async def change(self, change: ValueChange, write: Level, timeout: float) -> None:
        self.replica.change(change, self.clock)

    @property
    def values(self) -> tuple[object, ...]:
        return self.flag.value, self.counter.value, self.register.value, self.set.value, self.map.value

    async def change_randomly(self, rng: random.Random) -> None:
        """Make a random change."""
        self.clock += rng.randrange(3)
        number = rng.randrange(4)
        match rng.randrange(8):
            case 0 | 1:
                await self.flag.switch(bool(number % 2))
            case 2:
                await self.counter.add(number - 1)
            case 3:
                await self.register.set(number)
            case 4:
                await self.set.add(number)
            case 5:
                await self.set.remove(number)
            case 6:
                await self.map.counter("count").add(number)
            case _:
                await (self.map.remove("count") if number == 0 else self.map.set("set", int).add(number))

    def send_own_changes(self, other: Node) -> None:
        """Send only the changes of this node. They may remove entries that the other node does not have yet."""
        other.replica.receive([edit for edit in self.replica._history if edit.author == self.author])

    def send_missing(self, other: Node, rng: random.Random, loss: float = 0.0) -> None:
        """Send the changes that the other node lacks. Some of the messages are lost."""
        messages = self.replica.missing_at(other.replica.versions, 100)
        other.incoming[self.author].extend(message for message in messages if rng.random() >= loss)

    def receive(self, rng: random.Random, limit: int = 1_000_000) -> None:
        """Handle at most `limit` of the received messages. The order between senders is random."""
        while limit and (senders := [sender for sender, messages in self.incoming.items() if messages]):
            limit -= 1
            sender = rng.choice(senders)
            match self.incoming[sender].popleft():
                case Edits(edits):
                    self.replica.receive(edits)
                case StatePart() as part:
                    self.replica.receive_part(sender, part)
                case message:
                    raise AssertionError(message)


def synchronize(nodes: list[Node], rng: random.Random) -> None:
    """Exchange messages without losses until all nodes have all changes."""
    for _ in range(NODES):
        for one in nodes:
            for other in nodes:
                if one is not other:
                    other.send_missing(one, rng)
            one.receive(rng)


def changed_nodes(seed: int, history_size: int) -> list[Node]:
    """Nodes that have made random changes, and have then got those of all others."""
    rng = random.Random(seed)
    nodes = [Node(author) for author in range(1, NODES + 1)]
    for node in nodes:
        node.replica.kept = history_size

    async def run() -> None:
        for _ in range(60):
            one, other = rng.sample(nodes, 2)
            if rng.random() < 0.6:
                await one.change_randomly(rng)
            elif rng.random() < 0.5:
                one.send_own_changes(other)
            else:
                one.send_missing(other, rng, loss=rng.choice([0, 0, 0.3]))
                other.receive(rng, rng.randrange(9))

    trio.run(run)
    synchronize(nodes, rng)
    return nodes


@settings(max_examples=100)
@given(st.integers(0, 2**32), st.sampled_from([50, 200, 1_000_000]))
def test_replicas_converge(seed: int, history_size: int) -> None:
    """V1, V2: with a short history, nodes send all entries instead of the missing changes."""
    nodes = changed_nodes(seed, history_size)
    assert nodes[0].values == nodes[1].values == nodes[2].values
    assert nodes[0].replica.versions == nodes[1].replica.versions == nodes[2].replica.versions
    assert nodes[0].replica._entries == nodes[1].replica._entries == nodes[2].replica._entries
    assert all(not node.replica._removed for node in nodes)


@given(st.integers(0, 2**32), st.sampled_from([50, 1_000_000]))
def test_changes_replace_the_same_entries_in_large_values_as_in_small_ones(seed: int, history_size: int) -> None:
    """V2: an index finds them in large values."""
    entries = [node.replica._entries for node in changed_nodes(seed, history_size)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(crdt_replica, "MAX_SCANNED", 0)
        assert [node.replica._entries for node in changed_nodes(seed, history_size)] == entries


def test_change_of_a_large_set_reads_only_equal_items() -> None:
    read = list[bytes]()

    def comparable(item: bytes) -> bytes:
        read.append(item)
        return item

    numbers = Replica(1, lambda key, field: None, comparable)
    for number in range(1_000):
        numbers.change(ValueChange("map", str(number % 3), "set", "add", b"%d" % number), 0)
    read.clear()
    for item in (b"3", b"1002"):
        numbers.change(ValueChange("map", "0", "set", "add", item), 0)
        numbers.change(ValueChange("map", "0", "set", "remove", item), 0)
    assert set(read) == {b"3", b"1002"}


@settings(max_examples=100)
@given(st.integers(0, 2**32), st.sampled_from([1, 300, 1_000_000]))
def test_reader_gets_the_value_of_the_node_that_it_asks(seed: int, most: int) -> None:
    """V6: also if the value arrives in parts and changes meanwhile, and if the reader changes between nodes."""
    rng, nodes = random.Random(seed), [Node(1), Node(2)]
    name = ValueName("map", "", "map")

    async def run() -> None:
        view, position = new_view(name), None
        for _ in range(200):
            one, other = nodes if rng.random() < 0.9 else reversed(nodes)
            numbers = one.map.set(str(rng.randrange(3)), int)
            match rng.randrange(8):
                case 0:
                    await numbers.remove(rng.randrange(20))
                case 1 | 2:
                    await numbers.add(rng.randrange(20))
                case 3:
                    synchronize([one, other], rng)
                case _:
                    delta = one.replica.delta("map", "", position, most)
                    view, position = new_view(name) if delta.is_reset else view, delta.position
                    view.apply(delta.added, delta.removed)
                    assert position.last is not None or view.value == one.map.value

    trio.run(run)


def test_item_of_a_large_set_can_be_removed_although_its_class_was_unknown_at_first() -> None:
    known_classes: list[type] = []
    numbers = Replica(1, lambda key, field: None, lambda item: msgspec.msgpack.decode(item) if known_classes else item)
    for number in range(crdt_replica.MAX_SCANNED + 2):
        numbers.change(ValueChange("numbers", "", "set", "add", msgspec.msgpack.encode(number)), 0)
    known_classes.append(int)
    assert numbers.change(ValueChange("numbers", "", "set", "remove", msgspec.msgpack.encode(5)), 0)


@given(st.lists(st.tuples(st.integers(0, NODES - 1), st.integers(-5, 5)), max_size=30), st.integers(0, 2**32))
def test_counter_is_the_sum_of_all_changes(changes: list[tuple[int, int]], seed: int) -> None:
    """V2"""
    rng = random.Random(seed)
    nodes = [Node(author) for author in range(1, NODES + 1)]

    async def run() -> None:
        for number, amount in changes:
            await nodes[number].counter.add(amount)
            other = rng.choice(nodes)
            nodes[number].send_missing(other, rng, loss=0.5)
            other.receive(rng)

    trio.run(run)
    synchronize(nodes, rng)
    assert nodes[0].counter.value == sum(amount for _, amount in changes)


async def test_concurrent_changes_are_merged_by_the_rules_of_each_type() -> None:
    """V2: adding wins over removing, and the latest assignment of a register wins."""
    rng = random.Random(1)
    one, other = Node(1), Node(2)
    await one.set.add(1)
    await one.flag.switch(True)
    one.send_missing(other, rng)
    other.receive(rng)
    other.clock = 5
    await one.set.remove(1)
    await other.set.add(1)
    await one.flag.switch(False)
    await other.flag.switch(True)
    await other.register.set(10)
    await one.register.set(20)
    await one.map.counter("count").add(1)
    await one.map.flag("other").switch(True)
    one.send_missing(other, rng)
    other.receive(rng)
    await one.map.remove("count")
    await other.map.counter("count").add(2)
    synchronize([one, other], rng)
    assert one.values == other.values
    assert one.set.value == {1}
    assert one.flag.value
    assert one.register.value == 10
    assert one.map.value == {"count": 2, "other": True}


def test_large_changes_are_sent_in_parts() -> None:
    entry = Entry("key", "", "set", b"x" * 60_000)
    parts = list(edits_in_parts([Edit(1, number, entry) for number in range(1, 8)], 128 * 1024, confirm=True))
    assert Counter(part.confirm for part in parts) == {False: 3, True: 1}
    assert [edit.number for part in parts for edit in part.edits] == list(range(1, 8))


def changed_replica() -> tuple[Replica, list[str]]:
    """A replica that has received a flag from author 2, and a list that gets the names of values that change later."""
    changed_names: list[str] = []
    replica = Replica(1, lambda key, field: changed_names.append(key))
    replica.receive([Edit(2, 1, Entry("on", "", "flag", b""))])
    changed_names.clear()
    return replica, changed_names


def test_cleared_replica_has_no_values() -> None:
    replica, changed_names = changed_replica()
    replica.clear()
    assert changed_names == ["on"]
    assert not replica.entries("on")
    assert not replica.versions


def test_changes_of_a_forgotten_author_are_ignored() -> None:
    replica, changed_names = changed_replica()
    refused, accepted = Entry("old", "", "flag", b""), Entry("new", "", "flag", b"")
    replica.receive([Edit(2, 2, None, ((2, 1),))])
    changed_names.clear()
    replica.forget_authors([2])
    assert replica.receive([Edit(2, 3, refused)])
    replica.merge({(2, 3): refused, (3, 1): accepted}, {2: 3, 3: 1}, ())
    assert changed_names == ["new"]
    assert replica.versions == {3: 1}


def test_replica_gets_missing_values_of_a_forgotten_author() -> None:
    sender, receiver = Node(1).replica, Node(2).replica
    sender.kept = 40  # bytes: only the last change
    sender.receive([Edit(3, 1, Entry("on", "", "flag", b"")), Edit(4, 1)])
    sender.forget_authors(sender.unused_authors())
    for message in sender.missing_at(receiver.versions, 128 * 1024):
        if isinstance(message, Edits):
            receiver.receive(message.edits)
        elif isinstance(message, StatePart):
            receiver.receive_part(1, message)
    assert receiver.entries("on") == sender.entries("on")


def test_forgotten_authors_are_limited() -> None:
    replica, _ = changed_replica()
    replica.receive([Edit(author, 1) for author in range(3, KEPT_AUTHORS + 5)])
    replica.forget_authors(list(replica.versions))
    assert len(replica._forgotten) == KEPT_AUTHORS


def test_replica_confirms_the_edits_of_an_author_that_it_has_forgotten() -> None:
    """Otherwise, a node that forgets the author later would wait for a confirmation in vain."""
    replica, _ = changed_replica()
    replica.receive([Edit(3, 1)])
    replica.forget_authors([3])
    assert replica.versions_for({2: 5, 3: 1, 4: 1}) == {2: 1, 3: 1}


def test_only_the_author_of_the_later_value_removes_the_hidden_one() -> None:
    """Otherwise, the removal could reach a node before the later value, and its register would be empty."""
    early, late = Node(1), Node(2)
    late.clock = 5
    trio.run(early.register.set, 1)
    trio.run(late.register.set, 2)
    early.send_own_changes(late)
    late.send_own_changes(early)

    assert early.replica.remove_hidden() == []
    early.replica.receive(late.replica.remove_hidden())
    assert list(early.replica.entries("register")) == [(2, 1)]
