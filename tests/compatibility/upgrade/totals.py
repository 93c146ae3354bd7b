"""Compares the outcomes that the clients have seen with the calls that the nodes have handled."""

from collections import Counter
from collections.abc import Iterable
from itertools import product

from tests.compatibility.upgrade.load import KINDS

RELEASES = ("previous", "current")


class Totals:
    """The calls of all clients, by their tokens.

    Attributes:
        confirmed: the release that has replied.
        failed: the error.
        handled: how often a node has handled the call.
    """

    def __init__(self) -> None:
        self.confirmed: dict[str, str] = {}
        self.failed: dict[str, str] = {}
        self.handled = Counter[str]()

    @property
    def lost(self) -> list[str]:
        return [token for token in self.confirmed if token not in self.handled]

    @property
    def doubled(self) -> list[str]:
        return [token for token, times in self.handled.items() if times > 1 and not KINDS[kind_of(token)].may_repeat]

    def problems(self) -> list[str]:
        problems = [f"{token} is lost" for token in self.lost]
        problems += [f"{token} was handled {self.handled[token]} times" for token in self.doubled]
        problems += [f"{token} has failed: {error}" for token, error in self.failed.items()]

        # A run proves nothing about two releases that have never met.
        met = {(*token.split("/")[:2], node) for token, node in self.confirmed.items()}
        missing = [each for each in product(KINDS, RELEASES, RELEASES) if each not in met]
        return problems + [f"{kind}: no {node} node has replied to the {client} client" for kind, client, node in missing]

    def table(self) -> str:
        columns: dict[str, Iterable[str]] = {
            "confirmed": self.confirmed,
            "failed": self.failed,
            "lost": self.lost,
            "doubled": self.doubled,
            "repeated": [token for token, times in self.handled.items() if times > 1 and KINDS[kind_of(token)].may_repeat],
        }
        counts = [Counter(map(kind_of, tokens)) for tokens in columns.values()]
        rows = [["", *columns]]
        rows += [[kind, *(each[kind] for each in counts)] for kind in KINDS]
        rows += [["all", *(each.total() for each in counts)]]
        return "\n".join(f"{name:22}" + "".join(f"{cell:>10}" for cell in cells) for name, *cells in rows)


def kind_of(token: str) -> str:
    return token.partition("/")[0]
