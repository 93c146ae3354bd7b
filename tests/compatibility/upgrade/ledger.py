"""The file in which all nodes record the calls that they handle, and the value that each call carries."""

import json
import os
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple
from uuid import NAMESPACE_URL, UUID, uuid5

from casty_trio import Carried

LEDGER = "handled.jsonl"


@dataclass(frozen=True)
class Caller:
    """JSON has none of these types, so a release that converts a field differently reads another value."""

    user: UUID
    roles: tuple[str, ...]
    credit: Decimal
    since: datetime


CALLER = Carried("caller", Caller)


def caller_of(token: str) -> Caller:
    """The value that the call with this token carries. It differs for each call."""
    return Caller(uuid5(NAMESPACE_URL, token), ("guest", "rédacteur"), Decimal("1.10"), datetime(2020, 1, 1, tzinfo=UTC))


class Arrival(NamedTuple):
    """One run of a method.

    Attributes:
        token: names the call, in the form kind/client/id/number.
        sender: the release of the client, or of the node that has passed the token on.
        node: the release that has run the method.
        caller: the ``repr`` of the carried value; None for a timer, which carries nothing.
    """

    token: str
    sender: str
    node: str
    caller: str | None


def release() -> str:
    return os.environ["UPGRADE_RELEASE"]


def record(token: str, sender: str | None = None, *, is_timer: bool = False) -> None:
    """Append an `Arrival`. By default, its sender is the client in the token."""
    arrival = Arrival(token, sender or token.split("/")[1], release(), None if is_timer else repr(CALLER.get()))

    # The processes share the file. Each line is a single write at its end, so lines do not mix.
    with Path(os.environ["UPGRADE_FOLDER"], LEDGER).open("ab", buffering=0) as ledger:
        ledger.write(f"{json.dumps(arrival)}\n".encode())


def read_ledger(folder: Path) -> list[Arrival]:
    *lines, _unfinished = (folder / LEDGER).read_text().split("\n")
    return [Arrival(*json.loads(line)) for line in lines]
