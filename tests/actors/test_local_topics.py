"""P1: the topics of a system without a cluster."""

import pytest

from casty_trio import ActorRef, ActorSystem, Behaviors, ClusteredActorSystem
from casty_trio.errors import SettingsError

pytestmark = pytest.mark.anyio


async def observe(system: ActorSystem) -> list[object]:
    seen: list[object] = []
    async with system:
        topics = system.pubsub
        refs: list[ActorRef[str]] = [system.spawn(Behaviors.ignore(), name) for name in "abc"]
        for ref, group in zip(refs, [None, "g", "g"], strict=True):
            topics.subscribe("t", ref, group=group)
        topics.put(refs[0])
        async with topics.follow("t", str, capacity=1) as follower:
            seen += [topics.publish("t", "x"), await topics.publish_confirmed("t", "y"), topics.count_subscribers("t")]
            seen += [await anext(follower), await anext(follower), topics.topics()]
        seen += [topics.send("a", "x"), topics.send_to_all("/a", "x"), topics.publish("none", "x")]
        with pytest.raises(SettingsError):
            topics.publish("$reserved", "x")
        topics.unsubscribe("t", refs[1], group="g")
        await system.stop(refs[0])
        return [*seen, topics.publish("t", "z"), topics.send("a", "x")]


async def test_local_topics_behave_as_those_of_one_node() -> None:
    assert await observe(ActorSystem()) == await observe(ClusteredActorSystem("shop", "127.0.0.1"))


async def test_iteration_ends_with_the_system() -> None:
    system = ActorSystem()
    async with system:
        block = system.pubsub.follow("t", str)
        follower = await block.__aenter__()
        system.pubsub.publish("t", "last")
    assert [message async for message in follower] == ["last"]
    await block.__aexit__(None, None, None)
