"""The index of states: the records of `StateStore.find`, and the queries that SQLite and PostgreSQL have in common.

``casty_index`` has a row for each indexed field of each actor. Its column ``entry`` is a *term*, which is a hash of kind,
field and value, followed by the id. So the actors with one value are one range of one column, in the order of their ids, and
the planner of the database has no bad choice.

``casty_entity.index_fields`` lists the fields whose entries belong to the current state; it is NULL without a state. Entries
of other fields may be left over, and mean nothing. Few different lists exist, so a query finds all of them with a few jumps
in an index. A search reads them in the same statement as its result.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, LiteralString, Protocol

import msgspec

from casty_trio._base.hashes import blake2b

IndexValues = tuple[tuple[str, bytes], ...]
"""Names of fields, each with its value. A name contains no white space. A value has at most 16 bytes."""


class StateQuery(msgspec.Struct, frozen=True):
    """The request for one page of `StateStore.find`.

    Attributes:
        kind: name of the sharded type.
        values: only actors whose `StateCommit.index` has all these fields and values.
        prefix: only actors whose ids start with this string.
        after: only actors with a greater id.
        limit: the largest number of actors.
        max_bytes: the page ends with the state at which it reaches this size.
    """

    kind: str
    values: IndexValues = ()
    prefix: str = ""
    after: str = ""
    limit: int = 100
    max_bytes: int = 256 * 1024


class StatePage(msgspec.Struct, frozen=True):
    """The result of `StateStore.find`.

    Attributes:
        states: ids with their encoded states, in the order of the ids.
        after: the `StateQuery.after` of the next page; None if this is the last one. A page may be empty although further
            ones follow, so that the work of one call is limited.
    """

    states: tuple[tuple[str, bytes], ...] = ()
    after: str | None = None


class UnindexedState(msgspec.Struct, frozen=True):
    """An actor whose index lacks a field.

    Attributes:
        entity_id: id of the actor.
        revision: number of its last change.
        fields: the fields that its index has, sorted.
        state: the encoded state.
    """

    entity_id: str
    revision: int
    fields: tuple[str, ...]
    state: bytes


# --- Databases with SQL -----------------------------------------------------------------------------------------------


class Execute(Protocol):
    """Runs one statement with ``?`` for its arguments, and returns its rows."""

    async def __call__(self, statement: LiteralString, /, *arguments: object) -> list[tuple[Any, ...]]: ...


TERM_BYTES: Final = 16

EXAMINED: Final = 10
"""A search for several fields examines at most so many times `StateQuery.limit` entries of the rarest field."""

MAX_UNINDEXED_BYTES: Final = 4 * 2**20

LAST_SUFFIX: Final = "\U0010ffff" * 250
"""No id sorts after this string; see `MAX_KEY_BYTES`."""

FIELD_LISTS: Final = """
WITH RECURSIVE lists(fields) AS (
    SELECT (SELECT index_fields FROM casty_entity WHERE kind = ? AND index_fields >= '' ORDER BY index_fields LIMIT 1)
    UNION ALL
    SELECT (SELECT index_fields FROM casty_entity WHERE kind = ? AND index_fields > fields ORDER BY index_fields LIMIT 1)
    FROM lists WHERE fields IS NOT NULL
)
SELECT fields FROM lists WHERE fields IS NOT NULL
"""

STATE_WITHIN_LIMIT: Final = """
CASE WHEN sum(size) OVER (ORDER BY id) - size < ?
THEN (SELECT state FROM casty_entity e WHERE kind = ? AND e.id = page.id) END
"""
"""The SQL expression for the state of an actor in the subquery ``page``.

It is NULL once the states with lower ids have reached the byte limit, which is the first argument.
"""

BY_ID: Final = """
SELECT id, length(state) AS size FROM casty_entity WHERE kind = ? AND id >= ? AND id <= ? AND state IS NOT NULL
ORDER BY id LIMIT ?
"""

BY_ENTRY: Final = """
SELECT id, (SELECT length(state) FROM casty_entity e WHERE e.kind = i.kind AND e.id = i.id) AS size
FROM casty_index i WHERE entry >= ? AND entry <= ? {others} ORDER BY entry LIMIT ?
"""

HAS_TERM: Final = """
AND (SELECT substr(entry, 1, 16) FROM casty_index o WHERE o.kind = i.kind AND o.id = i.id AND o.field = ?) = ?
"""

LATER_ENTRY: Final = "SELECT entry FROM casty_index WHERE entry >= ? AND entry <= ? ORDER BY entry LIMIT 1 OFFSET ?"

WITH_FIELDS: Final = """
SELECT * FROM (
    SELECT id, revision, index_fields, length(state) AS size FROM casty_entity
    WHERE kind = ? AND index_fields = ? AND id > ? ORDER BY id LIMIT ?
) AS part
"""


def field_list(fields: Iterable[str]) -> str:
    """Join the sorted names of fields with spaces, for the column ``index_fields``."""
    return " ".join(sorted(set(fields)))


def entries(kind: str, entity_id: str, values: IndexValues) -> list[tuple[str, bytes]]:
    """The columns ``field`` and ``entry`` of ``casty_index``, for each indexed value of an actor."""
    return [(field, _term(kind, field, value) + entity_id.encode()) for field, value in values]


def _term(kind: str, field: str, value: bytes) -> bytes:
    return blake2b(f"{kind}\0{field}\0".encode() + value, digest_size=TERM_BYTES).digest()


async def find_states(execute: Execute, query: StateQuery) -> StatePage | None:
    """Read one page of the states that match a query; None if the index lacks a field. See `StateStore.find`."""
    first = max(query.prefix, query.after + "\x01")  # ids contain no NUL
    last = query.prefix + LAST_SUFFIX
    horizon: str | None = None
    page: LiteralString = BY_ID
    given: list[object] = [query.kind, first, last]
    if terms := {field: _term(query.kind, field, value) for field, value in query.values}:
        rarest, horizon = await _rarest_field(execute, terms, first, last, EXAMINED * query.limit)
        term = terms.pop(rarest)
        page = BY_ENTRY.format(others=HAS_TERM * len(terms))
        given = [term + first.encode(), term + (horizon or last).encode(), *(x for pair in terms.items() for x in pair)]

    # The lists of indexed fields have to come from the same snapshot as the page, so one statement reads both. The size -1
    # marks their rows.
    rows = await execute(
        f"SELECT id, size, {STATE_WITHIN_LIMIT} FROM ({page}) AS page "
        f"UNION ALL SELECT fields, -1, NULL FROM ({FIELD_LISTS}) AS lists",
        *(query.max_bytes, query.kind, *given, query.limit, query.kind, query.kind),
    )
    if _incomplete([fields for fields, size, _ in rows if size == -1], [field for field, _ in query.values]):
        return None

    # An entry that is left over from a deleted state has no size. A row with a size but no state was beyond the limit of
    # bytes, so the next page has to include it.
    found = sorted((entity_id, size, state) for entity_id, size, state in rows if size != -1)
    states = tuple((entity_id, state) for entity_id, _, state in found if state is not None)
    if any(size is not None and state is None for _, size, state in found):
        last_id, _ = states[-1]
        return StatePage(states, last_id)

    # A short page need not be the last one, because a search for several fields stops at its horizon.
    if len(found) != query.limit:
        return StatePage(states, horizon)
    last_id, _, _ = found[-1]
    return StatePage(states, last_id)


async def _rarest_field(
    execute: Execute, terms: dict[str, bytes], first: str, last: str, count: int
) -> tuple[str, str | None]:
    """Choose the field of a search that matches the fewest actors, by sampling ``count`` index entries of each field.

    ``terms`` maps each field to the hash of its searched value. ``first`` and ``last`` limit the range of ids. Returns the
    field, and the id at which its sample ends. The id is None if the sample covers the whole range. It is also None if
    ``terms`` has only one field.
    """
    if len(terms) == 1:
        return next(iter(terms)), None
    horizons: dict[str, str] = {}
    for field, term in terms.items():
        rows = await execute(LATER_ENTRY, term + first.encode(), term + last.encode(), count)
        if not rows:
            return field, None
        horizons[field] = rows[0][0][TERM_BYTES:].decode()
    return max(horizons.items(), key=lambda each: each[1])


def _incomplete(lists: Iterable[str], fields: Sequence[str]) -> list[str]:
    """Return the items of ``lists`` that lack one of ``fields``. Each item has field names, separated by spaces."""
    return [each for each in lists if not set(fields).issubset(each.split())]


async def find_unindexed(execute: Execute, kind: str, fields: Sequence[str], after: str, limit: int) -> list[UnindexedState]:
    """Read the next states after the id ``after`` whose index lacks one of ``fields``; see `StateStore.unindexed`."""
    found = await execute(f"SELECT fields FROM ({FIELD_LISTS}) AS lists", kind, kind)
    lists = _incomplete([each for (each,) in found], fields)
    if not lists:
        return []
    parts: list[LiteralString] = [WITH_FIELDS] * len(lists)
    page = f"{' UNION ALL '.join(parts)} ORDER BY id LIMIT ?"
    rows = await execute(
        f"SELECT id, revision, index_fields, {STATE_WITHIN_LIMIT} FROM ({page}) AS page ORDER BY id",
        *(MAX_UNINDEXED_BYTES, kind, *(x for each in lists for x in (kind, each, after, limit)), limit),
    )
    return [
        UnindexedState(entity_id, revision, tuple(current.split()), state)
        for entity_id, revision, current, state in rows
        if state is not None
    ]
