"""Behaviours as values: identity, `repr` and limits of their settings (L2, S1)."""

from typing import Any

import pytest

from casty_trio import Behavior, Behaviors, ShardEnvelope
from casty_trio.errors import SettingsError


def test_behaviours_are_frozen_and_compare_by_identity() -> None:
    """L2."""

    def handler(ctx: object, message: int) -> None:
        return None

    first, second = Behaviors.receive(handler), Behaviors.receive(handler)
    assert first != second
    assert len({first, second}) == 2
    with pytest.raises(AttributeError):
        first.handler = handler  # type: ignore[attr-defined] # the public class has no such attribute, and it is frozen


def test_same_and_stopped_are_singletons() -> None:
    assert Behaviors.same() is Behaviors.same()
    assert Behaviors.stopped() is Behaviors.stopped()
    assert Behaviors.same() is not Behaviors.stopped()
    assert repr(Behaviors.same()) == "Behaviors.same()"
    assert repr(Behaviors.stopped()) == "Behaviors.stopped()"
    assert isinstance(Behaviors.same(), Behavior)


@pytest.mark.parametrize("num_shards", [1, 100, 65_536])
def test_sharded_accepts_valid_num_shards(num_shards: int) -> None:
    """S1."""
    assert Behaviors.sharded(lambda entity_id: Behaviors.stopped(), num_shards=num_shards).num_shards == num_shards


@pytest.mark.parametrize("num_shards", [0, -1, 65_537])
def test_sharded_refuses_invalid_num_shards(num_shards: int) -> None:
    """S1."""
    with pytest.raises(ValueError, match="num_shards"):
        Behaviors.sharded(lambda entity_id: Behaviors.stopped(), num_shards=num_shards)


async def wait(*_: object) -> Any: ...


def test_async_handler_of_a_durable_actor_is_refused() -> None:
    with pytest.raises(SettingsError, match=r"is a plain function.* pass the awaitable to ctx\.pipe_to_self"):
        Behaviors.durable_state(initial_state=0, on_command=wait)
    with pytest.raises(SettingsError, match="is a plain function"):
        Behaviors.event_sourced(initial_state=0, on_command=wait, on_event=lambda state, event: state)  # type: ignore[arg-type]


def test_async_event_handler_is_refused() -> None:
    with pytest.raises(SettingsError, match="on_event must be a function that is not async"):
        Behaviors.event_sourced(initial_state=0, on_command=lambda *_: Behaviors.same(), on_event=wait)


def test_envelopes_compare_by_entity_id_and_message() -> None:
    assert ShardEnvelope("a", 1) == ShardEnvelope("a", 1)
    assert ShardEnvelope("a", 1) != ShardEnvelope("b", 1)
    assert len({ShardEnvelope("a", 1), ShardEnvelope("a", 1)}) == 1
