"""The client's record of each actor in `million`."""

from array import array
from collections import Counter


class Ledger:
    """Compares each reply with the previous reply of the same actor. An actor must have at most one open call.

    A reply has the number of a node, the number of an instance on that node, and the calls that this instance has counted.
    """

    def __init__(self, actors: int) -> None:
        # The garbage collector does not visit the items of an array, so the ledger does not pause the client.
        self.nodes = array("i", [-1]) * actors
        self.started = array("i")
        self._instances = array("i", [0]) * actors
        self._counts = array("i", [0]) * actors

        self.in_doubt: Counter[int] = Counter()
        self.faults: Counter[str] = Counter()
        self.replies = 0
        self._may_move = False

    def allow_moves(self) -> None:
        """From now on, an actor may start again on another node. A new instance on the same node remains a fault."""
        self._may_move = True

    def record_failure(self, actor: int) -> None:
        """Record a failed call, which the actor may or may not have counted."""
        self.in_doubt[actor] += 1

    def record_reply(self, actor: int, node: int, instance: int, count: int) -> None:
        expected = 1
        if self.nodes[actor] < 0:
            self.started.append(actor)
        elif (node, instance) == (self.nodes[actor], self._instances[actor]):
            expected += self._counts[actor]
        elif node == self.nodes[actor] or not self._may_move:
            self.faults["lost states"] += 1

        in_doubt = self.in_doubt.pop(actor, 0)
        if not expected <= count <= expected + in_doubt:
            self.faults["lost or doubled calls"] += 1

        self.replies += 1
        self.nodes[actor] = node
        self._instances[actor] = instance
        self._counts[actor] = count
