"""The connection that a client chooses for a message when the cluster has changed."""

import random
from types import SimpleNamespace
from typing import Any

import trio
import trio.testing

from casty_trio._base.interfaces.events import TopologySnapshot
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._client.connection_router import SETTLED, ConnectionRouter
from casty_trio._client.direct_connection import DirectConnection
from casty_trio.settings import Settings

CONTACT, OTHER = (Member(number, f"node-{number}", 25_520, f"n{number}", (), MemberStatus.UP) for number in (1, 2))


class Router:
    """A `ConnectionRouter` whose connections never connect."""

    def __init__(self) -> None:
        runtime: Any = SimpleNamespace(
            asks=None,
            call_later=lambda delay, call: None,
            actors=SimpleNamespace(clock=trio.current_time),
            env=SimpleNamespace(rng=random.Random(0)),
            is_open=True,
            settings=Settings(),
            start_soon=lambda run, name: None,
        )
        contact: Any = SimpleNamespace(link=None, flushed_at=-1e9, buffered=0)
        self.contact: Any = contact
        self.router = ConnectionRouter(runtime, contact)

    def update(self, **homes: tuple[Member, ...]) -> None:
        """Report the homes of the shards of each type."""
        members = (CONTACT, OTHER)
        self.router.update(TopologySnapshot(members, CONTACT, (), tuple(homes.items())), members, CONTACT.uid)

    def is_direct(self, shard_type: str = "cart") -> bool:
        """Whether the next message for the entity "a" uses a direct connection."""
        connection = self.router.to_entity(shard_type, "a", None)
        assert connection is self.contact or isinstance(connection, DirectConnection)
        return connection is not self.contact


def test_messages_keep_their_order_when_a_sharded_type_returns() -> None:
    """W5: the contact may still hold messages, although earlier ones took a direct connection before the type had ended."""

    async def scenario() -> None:
        client = Router()
        client.update(cart=(OTHER,))
        assert client.is_direct()
        await trio.sleep(2 * SETTLED)
        client.update()
        client.update(cart=(CONTACT,))
        assert not client.is_direct()
        client.update(cart=(OTHER,))
        assert not client.is_direct()
        await trio.sleep(2 * SETTLED)
        assert client.is_direct()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


def test_first_message_for_a_node_does_not_wait_for_a_lost_contact() -> None:
    """K1: other messages wait for the next contact, but none of them is for the same entity."""

    async def scenario() -> None:
        client = Router()
        client.update(cart=(OTHER,))
        client.contact.buffered = 1
        assert client.is_direct()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
