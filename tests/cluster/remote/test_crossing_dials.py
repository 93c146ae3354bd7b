"""Dials that cross (W7): both nodes keep the same connection. See the table of `CrossingDials`."""

from collections import deque
from collections.abc import Iterator
from itertools import product

import pytest

from casty_trio._wire.transport.crossing_dials import CrossingDials
from casty_trio._wire.transport.session import Dial, Offer
from casty_trio.errors import HandshakeError

LOW, OWN, HIGH = 1, 2, 3
"""Uids: this node has ``OWN``, and the other node has a lower or a higher uid."""


def hello(uid: int, dial: Dial) -> Offer:
    return Offer(1, "shop", "node", "other", uid, "other", 1, bytes(32), 1024, 1024, dial.number, dial.seen_uid, dial.seen)


def is_crossing(refusal: HandshakeError | None) -> bool:
    assert refusal is None or refusal.code == "crossing"
    return refusal is not None


def test_dial_is_accepted_if_this_node_does_not_dial() -> None:
    assert CrossingDials().accept(hello(LOW, Dial(1)), OWN, 0) is None


def test_confirmed_dials_of_both_nodes_keep_that_of_the_lower_uid() -> None:
    refused = dict[int, bool]()
    for uid in (LOW, HIGH):
        dials = CrossingDials()
        assert dials.confirm(uid, connected=False) is None
        refused[uid] = is_crossing(dials.accept(hello(uid, Dial(1)), OWN, 0))
    assert refused == {LOW: False, HIGH: True}


def test_failed_dial_does_not_refuse_that_of_the_other_node() -> None:
    dials = CrossingDials()
    assert dials.confirm(HIGH, connected=False) is None
    dials.dial_ended()
    assert dials.accept(hello(HIGH, Dial(1)), OWN, 0) is None


def test_dial_that_was_sent_before_the_own_connection_is_refused() -> None:
    assert is_crossing(CrossingDials().accept(hello(LOW, Dial(1, OWN, 6)), OWN, own_dial=7))


def test_dial_that_was_sent_after_the_own_connection_replaces_it() -> None:
    assert CrossingDials().accept(hello(LOW, Dial(1, OWN, 7)), OWN, own_dial=7) is None


def test_own_dial_is_given_up_if_that_of_the_other_node_is_accepted_or_connected() -> None:
    dials = CrossingDials()
    assert is_crossing(dials.confirm(LOW, connected=True))
    assert dials.accept(hello(LOW, Dial(1)), OWN, 0) is None
    assert is_crossing(dials.confirm(LOW, connected=False))
    dials.accept_ended()
    assert dials.confirm(LOW, connected=False) is None


def test_dial_is_refused_after_a_later_one_of_the_same_process() -> None:
    dials = CrossingDials()
    assert dials.accept(hello(LOW, Dial(2)), OWN, 0) is None
    assert dials.dial(1) == Dial(1, LOW, 2)
    assert is_crossing(dials.accept(hello(LOW, Dial(1)), OWN, 0))
    assert not dials.is_latest(LOW, 1)
    assert dials.accept(hello(HIGH, Dial(1)), OWN, 0) is None


class Node:
    """One of two nodes. Its connection is identified by the uid of the dialer and the number of the dial."""

    def __init__(self, uid: int) -> None:
        self.uid = uid
        self.dials = CrossingDials()
        self.dialled = 0
        self.connection: tuple[int, int] | None = None

    def dial(self, other: Node) -> Iterator[None]:
        """The steps of one dial. Any time can pass between two steps."""
        self.dialled += 1
        number = self.dialled
        sent = hello(self.uid, self.dials.dial(number))
        yield
        yield
        if self.dials.confirm(other.uid, connected=self.connection is not None) is not None:
            return
        yield
        own_dial = other.connection[1] if other.connection is not None and other.connection[0] == other.uid else 0
        refusal = other.dials.accept(sent, other.uid, own_dial)
        if refusal is None:
            yield
            other.dials.accept_ended()
            if other.dials.is_latest(self.uid, number):
                other.connection = self.uid, number
        yield
        self.dials.dial_ended()
        if refusal is None:
            self.connection = self.uid, number


@pytest.mark.parametrize("attempts", [1, 2])
def test_both_nodes_keep_the_same_connection_in_any_order_of_the_frames(attempts: int) -> None:
    for order in product((0, 1), repeat=12):
        low, high = Node(LOW), Node(HIGH)
        runs = run(low, high, attempts), run(high, low, attempts)
        for number in order:
            next(runs[number], None)
        for rest in runs:
            deque(rest, maxlen=0)
        assert low.connection == high.connection is not None, order


def run(node: Node, other: Node, attempts: int) -> Iterator[None]:
    """Dial until there is a connection."""
    for _ in range(attempts):
        if node.connection is None:
            yield from node.dial(other)
        yield
