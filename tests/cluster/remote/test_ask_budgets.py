"""Remaining time of an ask whose message is sent again (W4)."""

import pytest

from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind


@pytest.mark.parametrize("budget", [None, 1.5])
def test_entity_message_keeps_its_fields_with_a_new_budget(budget: float | None) -> None:
    """W4: a message that has waited has less time left."""
    body = messages.with_fields(
        FrameKind.ENTITY, messages.pack_entity(7, 3.0, "cart", 10, "user-1", "Add", b"\x01"), budget=budget
    )
    frame = messages.unpack_entity(body)
    assert (frame.ask, frame.budget, frame.shard_type, frame.num_shards) == (7, budget, "cart", 10)
    assert (frame.entity_id, frame.name, bytes(frame.body)) == ("user-1", "Add", b"\x01")


def test_actor_message_keeps_its_fields_with_a_new_budget() -> None:
    body = messages.with_fields(FrameKind.ACTOR, messages.pack_actor(7, 3.0, ("/cart", 5), "Add", b"\x01"), budget=0.5)
    frame = messages.unpack_actor(body)
    assert (frame.ask, frame.budget, frame.path, frame.incarnation) == (7, 0.5, "/cart", 5)
    assert (frame.name, bytes(frame.body)) == ("Add", b"\x01")


@pytest.mark.parametrize("uid", [0, 99])
def test_actor_message_keeps_the_uid_of_its_node(uid: int) -> None:
    body = messages.with_fields(FrameKind.ACTOR, messages.pack_actor(7, 3.0, ("/cart", 0), "Add", b"\x01", uid), budget=0.5)
    assert messages.unpack_actor(body).uid == uid
