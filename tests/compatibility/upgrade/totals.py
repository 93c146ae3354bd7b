"""Compares the outcomes that the clients have seen with the calls that the nodes have handled."""

from collections import Counter
from collections.abc import Iterable
from itertools import product

from tests.compatibility.upgrade.ledger import Arrival, caller_of
from tests.compatibility.upgrade.load import KINDS

RELEASES = ("previous", "current")


class Totals:
    """The calls of all clients, by their tokens.

    Attributes:
        confirmed: the calls that have succeeded.
        failed: the error.
        arrivals: the ledger.
        stored: the tokens that the recipients of the kinds with ``read`` have stored, in their order.
    """

    def __init__(self) -> None:
        self.confirmed: list[str] = []
        self.failed: dict[str, str] = {}
        self.arrivals: list[Arrival] = []
        self.stored: list[str] = []

    @property
    def handled(self) -> list[str]:
        """The calls that have taken effect, in their order. If an actor stores its tokens, only those count."""
        return self.stored + [each.token for each in self.arrivals if KINDS[kind_of(each.token)].read is None]

    @property
    def lost(self) -> list[str]:
        handled = set(self.handled)
        return [token for token in self.confirmed if token not in handled]

    def handled_again(self, *, may_repeat: bool) -> list[str]:
        counts = Counter(self.handled)
        return [token for token, times in counts.items() if times > 1 and KINDS[kind_of(token)].may_repeat == may_repeat]

    @property
    def overtaken(self) -> list[str]:
        """The calls that a recipient has handled for the last time after a later call of the same client."""
        overtaken: list[str] = []
        highest: dict[str, int] = {}
        newest_first = dict.fromkeys(reversed(self.handled))
        for token in reversed(newest_first):
            route, _, number = token.rpartition("/")
            highest[route] = max(highest.get(route, 0), int(number))
            if int(number) < highest[route] and KINDS[kind_of(token)].is_ordered:
                overtaken.append(token)
        return overtaken

    @property
    def misread(self) -> list[Arrival]:
        return [each for each in self.arrivals if each.caller not in (None, repr(caller_of(each.token)))]

    def problems(self) -> list[str]:
        problems = [f"{token} is lost" for token in self.lost]
        problems += [f"{token} was handled more than once" for token in self.handled_again(may_repeat=False)]
        problems += [f"{token} was handled after a later call" for token in self.overtaken]
        problems += [f"{each.token} has carried {each.caller} to a {each.node} node" for each in self.misread]
        problems += [f"{token} has failed: {error}" for token, error in self.failed.items()]

        # A run proves nothing about two releases that have never met.
        met = {(kind_of(each.token), each.sender, each.node) for each in self.arrivals}
        missing = [each for each in product(KINDS, RELEASES, RELEASES) if each not in met]
        return problems + [f"{kind}: no {node} node has handled one of a {sender} sender" for kind, sender, node in missing]

    def table(self) -> str:
        columns: dict[str, Iterable[str]] = {
            "confirmed": self.confirmed,
            "failed": self.failed,
            "lost": self.lost,
            "doubled": self.handled_again(may_repeat=False),
            "repeated": self.handled_again(may_repeat=True),
            "overtaken": self.overtaken,
            "misread": [each.token for each in self.misread],
        }
        counts = [Counter(map(kind_of, tokens)) for tokens in columns.values()]
        rows = [["", *columns]]
        rows += [[kind, *(each[kind] for each in counts)] for kind in KINDS]
        rows += [["all", *(each.total() for each in counts)]]
        return "\n".join(f"{name:22}" + "".join(f"{cell:>10}" for cell in cells) for name, *cells in rows)


def kind_of(token: str) -> str:
    return token.partition("/")[0]
