"""Applies claims, commits and deletions to the rows of durable actors in SQLite, within the caller's transaction."""

import sqlite3
from collections.abc import Sequence
from typing import Final

from casty_trio._base.refs.entity import hash_of
from casty_trio._cluster.membership.member_table import MemberChange
from casty_trio._stores.age import AGE_COUNTER
from casty_trio._stores.records import (
    LAST_POSITION,
    UNCHANGED,
    StateClaim,
    StateCommit,
    StoredMessage,
    StoredReply,
    StoredState,
)
from casty_trio._stores.sql_store import (
    COUNT_FAILURE,
    ERASED_NOW,
    IS_NOT_LATE,
    IS_SET_ASIDE,
    NEXT_IN_OUTBOX,
    POSTED_COLUMNS,
    REMOVE_DELETIONS,
    REMOVED_REVISION,
    channel_of,
    claimed_state,
    cluster_values,
    member_values,
    posted_row,
)
from casty_trio._stores.state_index import IndexValues, UnindexedState, entries, field_list

MAX_VALUES: Final = 50
"""The maximum number of replies in one statement. Each count needs another statement in the cache of the connection."""

CLAIM: Final = f"""
INSERT INTO casty_entity AS e (kind, id, cluster, term, number, claim, revision, state_revision, origin, empty_since)
SELECT ?, ?, ?, ?, ?, ?, origin, origin, origin, {AGE_COUNTER} FROM (SELECT {REMOVED_REVISION} AS origin) WHERE true
ON CONFLICT (kind, id) DO UPDATE
SET cluster = excluded.cluster, term = excluded.term, number = excluded.number, claim = excluded.claim,
    interrupted = e.claim <> 0, empty_since = CASE WHEN e.empty_since IS NOT NULL THEN excluded.empty_since END
WHERE (e.cluster <> excluded.cluster OR (e.term, e.number) <= (excluded.term, excluded.number))
    AND (? IN (0, e.claim) OR e.claim = excluded.claim) AND {IS_NOT_LATE}
RETURNING revision, last_commit, state, state_revision, interrupted,
    EXISTS (SELECT 1 FROM casty_message m WHERE m.kind = casty_entity.kind AND m.id = casty_entity.id)
"""

OLD_ROWS: Final = f"""
SELECT kind, id, revision,
    kind LIKE '%/%' OR EXISTS (SELECT 1 FROM casty_event v WHERE v.kind = e.kind AND v.id = e.id) AS is_needed
FROM casty_entity e WHERE empty_since < {AGE_COUNTER} - ? LIMIT ?
"""

# Only an empty row has `empty_since`, so the index of that column costs busy actors nothing.
UPDATE_ROW: Final = f"""
UPDATE casty_entity SET revision = ?, last_commit = ?,
    empty_since = CASE WHEN ? AND (? OR (revision = ? AND empty_since IS NOT NULL)) THEN {AGE_COUNTER} END
"""

# The claim keeps out a previous owner. `last_commit` differs if the database has lost commits.
HOLDS_CLAIM: Final = "kind = ? AND id = ? AND claim = ? AND ? IN (-1, last_commit)"

SET_REVISION: Final = f"{UPDATE_ROW} WHERE {HOLDS_CLAIM}"
SET_STATE: Final = f"{UPDATE_ROW}, state = ?, state_revision = ? WHERE {HOLDS_CLAIM} AND index_fields IS ?"
SET_STATE_AND_FIELDS: Final = f"{UPDATE_ROW}, state = ?, state_revision = ?, index_fields = ? WHERE {HOLDS_CLAIM}"

SET_ENTRY: Final = """
INSERT INTO casty_index (kind, id, field, entry) VALUES (?, ?, ?, ?)
ON CONFLICT DO UPDATE SET entry = excluded.entry WHERE entry <> excluded.entry
"""

RECORD_ERASED: Final = f"""
INSERT INTO casty_erasure AS x (kind, id, revision, last_left)
SELECT kind, id, revision, coalesce((
    SELECT newest.position FROM casty_event WHERE kind = :kind AND id = :id LIMIT 1 OFFSET {ERASED_NOW}
), 0)
FROM casty_event AS newest WHERE kind = :kind AND id = :id ORDER BY revision DESC LIMIT 1
ON CONFLICT DO UPDATE SET revision = max(x.revision, excluded.revision),
    last_left = coalesce(nullif(x.last_left, 0), excluded.last_left)
"""


def change_member_rows(database: sqlite3.Connection, system: str, change: MemberChange) -> bool:
    name, version = database.execute("SELECT system, version FROM casty_cluster").fetchone() or (system, 0)
    counters = set(database.execute("SELECT uid, counter FROM casty_member"))
    if (name, version) != (system, change.version) or not counters.issuperset(change.counters):
        return False
    update = "INSERT OR REPLACE INTO casty_cluster (system, version, id, secrets) VALUES (?, ?, ?, ?)"
    database.execute(update, cluster_values(system, change))
    database.executemany("DELETE FROM casty_member WHERE uid = ?", [(uid,) for uid in change.removed])
    if change.row is not None:
        insert = "INSERT INTO casty_member (uid, host, port, node_id, roles, joined, counter) VALUES (?, ?, ?, ?, ?, ?, ?)"
        database.execute(f"{insert} ON CONFLICT DO UPDATE SET joined = excluded.joined", member_values(change.row))
    return True


def _is_down(database: sqlite3.Connection, member: int) -> bool:
    return member != 0 and database.execute("SELECT 1 FROM casty_member WHERE uid = ?", (member,)).fetchone() is None


def claim_row(database: sqlite3.Connection, claim: StateClaim) -> StoredState | None:
    if _is_down(database, claim.member):
        return None
    # A renewal never creates a row, because the removed row may have had the commit that is in doubt.
    has_row = "SELECT 1 FROM casty_entity WHERE kind = ? AND id = ?"
    if claim.previous and not database.execute(has_row, (claim.kind, claim.entity_id)).fetchone():
        return None
    values = (claim.kind, claim.entity_id, claim.cluster, *claim.token, claim.number, claim.previous)
    rows = database.execute(CLAIM, values).fetchall()
    return claimed_state(*rows[0]) if rows else None


def release_rows(database: sqlite3.Connection, claims: Sequence[StateClaim]) -> None:
    rows = [(claim.kind, claim.entity_id, claim.number) for claim in claims]
    is_claimed = "kind = ? AND id = ? AND claim = ?"
    database.executemany(f"DELETE FROM casty_entity WHERE {is_claimed} AND revision = origin AND last_commit = 0", rows)
    database.executemany(f"UPDATE casty_entity SET claim = 0 WHERE {is_claimed}", rows)


def commit_all(database: sqlite3.Connection, commits: Sequence[StateCommit]) -> list[bool]:
    """Store a batch of commits with their replies, and return for each whether it was accepted."""
    # This uses few statements, because each has to wait for the GIL again.
    down = {member for member in {commit.claim.member for commit in commits} if _is_down(database, member)}
    asks = [each.ask_id for commit in commits for each in commit.replies]
    replied: set[str] = set()
    for part in _parts(asks):
        query = f"SELECT ask FROM casty_reply WHERE ask IN ({', '.join('?' * len(part))})"
        replied.update(ask_id for (ask_id,) in database.execute(query, part))

    accepted: list[bool] = []
    replies: list[StoredReply] = []
    for commit in commits:
        repeated = [each for each in commit.replies if each.ask_id in replied and not each.replaces]
        is_accepted = commit.claim.member not in down and not repeated and _commit(database, commit)
        accepted.append(is_accepted)
        if is_accepted:
            # The replies are only inserted below, but have to refuse a later commit of this batch for the same ask.
            for each in commit.replies:
                replies.append(each)
                replied.add(each.ask_id)

    for rows in _parts(replies):
        marks = ", ".join(["(?, ?, ?, ?)"] * len(rows))
        values = f"SELECT column1, column2, {AGE_COUNTER} + column3, column4 FROM (VALUES {marks})"
        arguments = [value for each in rows for value in (each.ask_id, each.reply, each.keep, each.message)]
        database.execute(f"INSERT OR REPLACE INTO casty_reply (ask, reply, at, message) {values}", arguments)
    return accepted


def _parts[T](items: list[T]) -> list[list[T]]:
    return [items[start : start + MAX_VALUES] for start in range(0, len(items), MAX_VALUES)]


def _change_row(database: sqlite3.Connection, commit: StateCommit) -> bool:
    """Change the row of an actor and its index. Returns whether the commit is accepted."""
    claim = commit.claim
    key = (claim.kind, claim.entity_id)
    sets_state = commit.state_revision == commit.revision
    values = commit.revision, commit.number, commit.state is None, sets_state, commit.revision
    owner = *key, claim.number, commit.last_commit
    if commit.state_revision == UNCHANGED:
        return bool(database.execute(SET_REVISION, (*values, *owner)).rowcount)

    state = commit.state, commit.state_revision
    fields = commit.index_fields
    # SQLite writes an index again if a statement sets its column, even to the same value.
    if not database.execute(SET_STATE, (*values, *state, *owner, fields)).rowcount:
        if not database.execute(SET_STATE_AND_FIELDS, (*values, *state, fields, *owner)).rowcount:
            return False
        database.execute("DELETE FROM casty_index WHERE kind = ? AND id = ?", key)

    if commit.index:
        _set_entries(database, key, commit.index)
    return True


def _set_entries(database: sqlite3.Connection, key: tuple[str, str], values: IndexValues) -> None:
    database.executemany(SET_ENTRY, [(*key, *entry) for entry in entries(*key, values)])


def add_index_entries(
    database: sqlite3.Connection, kind: str, additions: Sequence[tuple[UnindexedState, IndexValues]]
) -> None:
    update = "UPDATE casty_entity SET index_fields = ? WHERE kind = ? AND id = ? AND revision = ? AND index_fields = ?"
    for row, values in additions:
        fields = field_list([*row.fields, *dict(values)])
        if database.execute(update, (fields, kind, row.entity_id, row.revision, field_list(row.fields))).rowcount:
            _set_entries(database, (kind, row.entity_id), values)


def _commit(database: sqlite3.Connection, commit: StateCommit) -> bool:
    if not _change_row(database, commit):
        return False

    if commit.erases_until:
        # The past is erased first, because the events and messages of this commit have to stay.
        _erase(database, (commit.claim.kind, commit.claim.entity_id), commit.erases_until)
    if commit.events:
        _add_events(database, commit)
    _commit_messages(database, commit)
    if commit.started or commit.stopped:
        _commit_running(database, commit)
    return True


def _add_events(database: sqlite3.Connection, commit: StateCommit) -> None:
    key = (commit.claim.kind, commit.claim.entity_id)
    first = commit.revision - len(commit.events) + 1
    for revision, (event, tags) in enumerate(zip(commit.events, commit.tags, strict=True), first):
        insert = "INSERT INTO casty_event (kind, id, revision, at, event) VALUES (?, ?, ?, ?, ?)"
        position = database.execute(insert, (*key, revision, commit.at, event)).lastrowid
        database.executemany(
            "INSERT OR IGNORE INTO casty_tag (tag, position) VALUES (?, ?)", [(tag, position) for tag in tags]
        )


def _commit_running(database: sqlite3.Connection, commit: StateCommit) -> None:
    claim = commit.claim
    started = [(claim.kind, each, hash_of(each)) for each in commit.started]
    database.executemany("INSERT OR IGNORE INTO casty_running (kind, id, hash) VALUES (?, ?, ?)", started)
    stopped = [(claim.kind, each) for each in commit.stopped]
    database.executemany("DELETE FROM casty_running WHERE kind = ? AND id = ?", stopped)


def _commit_messages(database: sqlite3.Connection, commit: StateCommit) -> None:
    key = (commit.claim.kind, commit.claim.entity_id)
    if commit.handled:
        delete = "DELETE FROM casty_message WHERE position = ? AND kind = ? AND id = ?"
        database.executemany(delete, [(position, *key) for position in commit.handled])

    if commit.failed:
        update = (
            f"UPDATE casty_message SET {COUNT_FAILURE}, due = now() + ?, set_aside = ?, error = ? "
            "WHERE position = ? AND kind = ? AND id = ?"
        )
        failed = [(each.retry_in or 0.0, each.retry_in is None, each.error, each.position, *key) for each in commit.failed]
        database.executemany(update, failed)

    # Timers are deleted before the new messages are added, because a timer that is set again has the same name.
    if commit.cancels_timers:
        database.execute("DELETE FROM casty_message WHERE kind = ? AND id = ? AND name <> ''", key)
    if commit.cancelled:
        delete = "DELETE FROM casty_message WHERE kind = ? AND id = ? AND name = ?"
        database.executemany(delete, [(*key, name) for name in commit.cancelled])
    if commit.messages:
        add_messages(database, commit.claim, commit.messages)


def add_messages(database: sqlite3.Connection, sender: StateClaim, messages: Sequence[StoredMessage]) -> None:
    due = "coalesce(? - epoch(), now() + ?)"
    insert = f"INSERT INTO casty_message ({POSTED_COLUMNS}, name, due) VALUES (?, ?, ?, ?, ?, {due})"
    sent = [m for m in messages if not m.is_command]
    database.executemany(
        insert, [(m.kind, m.entity_id, m.message, channel_of(sender, m), m.name, m.due, m.delay) for m in sent]
    )
    if commands := [posted_row(m) for m in messages if m.is_command]:
        database.executemany(f"INSERT INTO casty_outbox ({POSTED_COLUMNS}) VALUES (?, ?, ?, ?)", commands)


def move_outbox_rows(database: sqlite3.Connection, limit: int) -> bool:
    found = database.execute(NEXT_IN_OUTBOX, (limit,)).fetchall()
    last = max((position for position, fits in found if fits), default=0)
    rows = f"SELECT {POSTED_COLUMNS}, '', now() FROM casty_outbox WHERE channel <> 0 AND position <= ? ORDER BY position"
    database.execute(f"INSERT INTO casty_message ({POSTED_COLUMNS}, name, due) {rows}", (last,))
    database.execute("DELETE FROM casty_outbox WHERE channel <> 0 AND position <= ?", (last,))
    return len(found) == limit or not all(fits for _, fits in found)


def _erase(database: sqlite3.Connection, key: tuple[str, str], until: int) -> bool:
    """Delete an actor's timers, events and set-aside messages, and its other messages up to the position ``until``.

    Returns whether any row has changed. Only the first `ERASED_NOW` events are deleted here; `StateStore.remove_empty`
    deletes the remaining events.
    """
    before = database.total_changes
    is_erased = f"name <> '' OR {IS_SET_ASIDE} OR position <= ?"
    database.execute(f"DELETE FROM casty_message WHERE kind = ? AND id = ? AND ({is_erased})", (*key, until))
    database.execute(RECORD_ERASED, {"kind": key[0], "id": key[1]})
    events = f"SELECT position FROM casty_event WHERE kind = ? AND id = ? ORDER BY revision LIMIT {ERASED_NOW}"
    database.execute(f"DELETE FROM casty_tag WHERE position IN ({events})", key)
    database.execute(f"DELETE FROM casty_event WHERE position IN ({events})", key)
    return database.total_changes > before


def delete_row(database: sqlite3.Connection, kind: str, entity_id: str) -> bool:
    key = (kind, entity_id)
    was_erased = _erase(database, key, LAST_POSITION)
    was_remembered = database.execute("DELETE FROM casty_running WHERE kind = ? || '/running' AND id = ?", key).rowcount
    query = "SELECT claim, revision + 1, empty_since IS NULL FROM casty_entity WHERE kind = ? AND id = ?"
    claim, revision, has_state = database.execute(query, key).fetchone() or (0, 0, False)
    if not (was_erased or was_remembered or has_state):
        return False
    database.execute(
        "UPDATE casty_entity SET revision = revision + 1, last_commit = 0, claim = 0, state = NULL, index_fields = NULL, "
        f"state_revision = revision + 1, empty_since = {AGE_COUNTER} WHERE kind = ? AND id = ?",
        key,
    )
    database.execute("DELETE FROM casty_index WHERE kind = ? AND id = ?", key)
    if claim or was_remembered:
        insert = f"INSERT INTO casty_deletion (kind, id, revision, at) VALUES (?, ?, ?, {AGE_COUNTER})"
        database.execute(insert, (*key, revision))
    return True


def remove_empty_rows(database: sqlite3.Connection, age: int, limit: int) -> int:
    database.execute(REMOVE_DELETIONS, (age, limit)).fetchall()
    old = database.execute(OLD_ROWS, (age, limit)).fetchall()
    kept = [(kind, entity_id) for kind, entity_id, _, is_needed in old if is_needed]
    removed = {(kind, entity_id): revision for kind, entity_id, revision, is_needed in old if not is_needed}
    database.executemany(f"UPDATE casty_entity SET empty_since = {AGE_COUNTER} WHERE kind = ? AND id = ?", kept)
    if removed:
        database.executemany("DELETE FROM casty_entity WHERE kind = ? AND id = ?", list(removed))
        database.executemany("DELETE FROM casty_erasure WHERE kind = ? AND id = ?", list(removed))
        replace = f"REPLACE INTO casty_removed (id, revision) VALUES (1, max(?, {REMOVED_REVISION}))"
        database.execute(replace, (max(removed.values()),))
    return len(old)
