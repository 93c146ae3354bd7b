"""The snapshots of event-sourced actors. A snapshot is a cache: it can be built again from the events.

A snapshot is a stored value with further items: the fingerprint of the state's types, the version of the policy, and its
*origin*. If the program has another fingerprint or version, the actor replays all events since the origin. So in a rolling
update, each version of the program uses only its own snapshots.
"""

from datetime import datetime
from typing import Any

import msgspec

from casty_trio._actors.behaviors.behavior import Durable
from casty_trio._wire.serialization.stored.state_codec import StateCodec, StoredValue, decode_row, encode
from casty_trio._wire.serialization.types.type_inspection import class_of
from casty_trio._wire.serialization.types.type_names import wire_name
from casty_trio._wire.serialization.value_checks import all_parts
from casty_trio._wire.serialization.zoned_times import loses_zone
from casty_trio.errors import EncodeError


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The state to which the first event of an actor is applied.

    Attributes:
        revision: revision before the first event, or that of the last deletion.
        state: None for the initial state. Otherwise, `Behaviors.durable_state` has stored it, so no events lead to it.
    """

    revision: int
    state: bytes | None


class Snapshot(StoredValue, frozen=True):
    """A stored snapshot.

    Attributes:
        origin: the state to which its events were applied.
        policy_version: see `SnapshotEvery.version`.
        classes: wire names of the classes in the state. Annotations such as `Any` do not name them.
        fingerprint: fingerprint of these classes, and of the annotation of the state.
    """

    origin: Origin
    policy_version: int
    classes: tuple[str, ...]
    fingerprint: bytes


_decode = msgspec.msgpack.Decoder(Snapshot).decode


def _read_snapshot(stored: bytes | None) -> Snapshot | None:
    """Decode a stored state as a snapshot; None if it is missing, or is not a snapshot."""
    try:
        return None if stored is None else _decode(stored)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None


def origin_of(stored: bytes | None, revision: int) -> Origin:
    """Return the state and the revision from which a full replay of an actor's events starts.

    A snapshot contains them. Any other stored state is itself the starting point.
    """
    snapshot = _read_snapshot(stored)
    return Origin(revision, stored) if snapshot is None else snapshot.origin


def is_outdated(codec: StateCodec, behavior: Durable[Any], stored: bytes | None) -> bool:
    """Whether a stored state is a snapshot that has to be rebuilt from the events.

    That is so if the fields of the state's classes or `SnapshotEvery.version` have changed since it was stored.
    """
    snapshot = _read_snapshot(stored)
    if snapshot is None or behavior.on_event is None:
        return False
    fingerprint = _fingerprint(codec, behavior, snapshot.classes)
    return (snapshot.policy_version, snapshot.fingerprint) != (_policy_version(behavior), fingerprint)


def encode_snapshot(codec: StateCodec, behavior: Durable[Any], state: object, origin: Origin) -> tuple[bytes, object]:
    """Return the snapshot of a state, and the state as a later start reads it.

    Raises:
        EncodeError: the state cannot be stored, or would come back with other values than the events give.
    """
    encoded, copy = codec.encode_with_copy(state)
    parts = all_parts(state)
    classes = set(map(type, parts))
    if datetime in classes and any(type(part) is datetime and loses_zone(part) for part in parts):
        raise EncodeError("the state contains a datetime whose time zone would be lost: use a ZoneInfo")
    names = tuple(sorted(wire_name(cls) for cls in classes if codec.codec.registry.class_named(wire_name(cls)) is cls))
    fingerprint = _fingerprint(codec, behavior, names)
    return encode(Snapshot(*decode_row(encoded), origin, _policy_version(behavior), names, fingerprint)), copy


def _policy_version(behavior: Durable[Any]) -> int:
    return 1 if behavior.snapshot_policy is None else behavior.snapshot_policy.version


def _fingerprint(codec: StateCodec, behavior: Durable[Any], classes: tuple[str, ...]) -> bytes:
    """Hash the structure of the state's annotation, and of the classes whose wire names are in ``classes``.

    The hash also changes if this program lacks one of these classes.
    """
    types = behavior.state_types() or (class_of(behavior.new_state()),)
    return codec.fingerprint(*types, *map(codec.codec.registry.class_named, classes))
