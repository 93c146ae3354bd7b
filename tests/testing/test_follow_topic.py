"""`TestSystem.follow_topic`, with which the system stands in for a client."""

import pytest

from casty_trio import Topic
from casty_trio.errors import UnknownActorError
from casty_trio.testing import TestSystem

pytestmark = pytest.mark.anyio

LOBBY = Topic[str]("rooms/lobby")


async def test_follower_gets_the_messages_of_a_registered_topic(entity_system: TestSystem) -> None:
    entity_system.client_receptionist().register_topic("rooms/", prefix=True)
    async with entity_system.follow_topic(LOBBY, str) as lines:
        entity_system.pubsub.publish(LOBBY, "hello")
        assert await anext(lines) == "hello"


async def test_topic_that_clients_cannot_follow_is_refused(entity_system: TestSystem) -> None:
    with pytest.raises(UnknownActorError, match="call register_topic"):
        async with entity_system.follow_topic(LOBBY, str):
            pass
