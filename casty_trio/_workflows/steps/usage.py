"""The counts that steps report with ``ctx.record_usage``, such as tokens.

An attempt collects them in memory. The transaction that takes its result adds them to the state, so they count exactly as
often as that result does.
"""

import threading  # noqa: TID251 - only for a lock; it starts no thread
from typing import Final

from casty_trio._base.validation import check_count, refuse
from casty_trio.errors import UsageError

MAX_NAMES: Final = 16
"""The maximum number of different names that one workflow passes to ``record_usage``. Each commit writes all their sums."""

MAX_NAME_LENGTH: Final = 40

MAX_AMOUNT: Final = 2**63 - 1
"""The largest number that can be stored. Sums are capped at it."""

Usage = dict[str, int]

_lock: Final = threading.Lock()  # plain steps run in threads


def add_usage(first: Usage, second: Usage) -> Usage:
    """Return the sums as a new dictionary."""
    return first | {name: min(first.get(name, 0) + amount, MAX_AMOUNT) for name, amount in second.items()}


class UsageRecorder:
    """Collects the usage of one attempt.

    Parameters:
        names: the names that the workflow has used. All its attempts share this set.
    """

    __slots__ = ("_names", "_usage")

    def __init__(self, names: set[str]) -> None:
        self._names = names
        self._usage: Usage = {}

    def record(self, amounts: Usage) -> None:
        """Add amounts. Raises a `UsageError`, and adds none of them, if one is not allowed."""
        for name, amount in amounts.items():
            if not (name.isidentifier() and len(name) <= MAX_NAME_LENGTH):
                refuse("each name in record_usage", name, f"an identifier of at most {MAX_NAME_LENGTH} characters")
            check_count(f"{name}= of record_usage", amount, 0, MAX_AMOUNT)
        with _lock:
            if len(self._names.union(amounts)) > MAX_NAMES:
                raise UsageError(
                    f"record_usage takes at most {MAX_NAMES} names in one workflow, and {min(amounts.keys() - self._names)} "
                    "is a further one: use a few fixed names, such as input_tokens"
                )
            self._names.update(amounts)
            self._usage = add_usage(self._usage, amounts)

    def take(self) -> Usage:
        """Return the usage since the last call."""
        with _lock:
            usage, self._usage = self._usage, {}
        return usage
