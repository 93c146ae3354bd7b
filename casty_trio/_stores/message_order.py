"""Puts the stored messages and timers of an actor into the order in which it handles them.

Messages of other actors have the order of their positions, which does not depend on a clock. Timers have the order of the
times at which they were first due. No single key gives both orders, because the clock of the store may jump. So the database
sorts each group, and `in_order` merges them.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import replace

from casty_trio._stores.records import StoredMessage
from casty_trio._stores.state_store import MAX_PAUSE


class _Row(NamedTuple):
    """A stored message, and the time at which it was first due, by which it is sorted.

    The first two failures of its handler do not change this time, so the message keeps its order.
    """

    first_due: float
    message: StoredMessage


def in_order(rows: Iterable[tuple[Any, ...]], limit: int) -> list[StoredMessage]:
    """Turn the rows of a query into the messages and timers of each actor, in the order in which it handles them.

    Parameters:
        rows: the time at which a message was first due, followed by the fields of a `StoredMessage`. For each actor, they
            contain its first ``limit`` messages of other actors, and its first ``2 * limit`` timers.
        limit: see `StateStore.messages`.
    """
    actors: dict[tuple[str, str], list[_Row]] = {}
    for first_due, *fields in rows:
        message = _without_jump(StoredMessage(*fields))
        actors.setdefault((message.kind, message.entity_id), []).append(_Row(first_due, message))
    return [message for own in actors.values() for message in _of_one_actor(own, limit)]


def _without_jump(message: StoredMessage) -> StoredMessage:
    """Return the message with a delay of 0 if it only seems to be due later, because the store's clock has jumped back."""
    max_delay = MAX_PAUSE if message.failures else 0.0
    return replace(message, delay=0.0) if not message.is_future and message.delay > max_delay else message


def _of_one_actor(rows: list[_Row], limit: int) -> list[StoredMessage]:
    messages = sorted((row for row in rows if not row.message.name), key=lambda row: row.message.position)
    timers = sorted((row for row in rows if row.message.name), key=lambda row: (row.first_due, row.message.position))
    fired = deque(row for row in timers if not row.message.is_future)
    future = [row.message for row in timers if row.message.is_future]
    return [*islice(_merge(messages, fired), limit), *future[:limit]]


def _merge(messages: list[_Row], timers: deque[_Row]) -> Iterator[StoredMessage]:
    """Merge sorted messages with sorted timers that have fired.

    A timer precedes a message if it was set and was due before the message was stored.
    """
    for stored_at, message in messages:
        while timers and timers[0].first_due < stored_at and timers[0].message.position < message.position:
            yield timers.popleft().message
        yield message
    yield from (timer.message for timer in timers)
