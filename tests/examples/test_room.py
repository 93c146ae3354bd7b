"""The actor of the room example, in a simulated cluster."""

from contextlib import asynccontextmanager

import pytest
import trio

from casty_trio.cluster import with_snapshots
from casty_trio.testing import SimulatedCluster, simulate
from examples.room.room import ABSENCE, CALLER, HISTORY, Caller, Change, Refused, Room, changes_of, start

ROOM = "acme/lobby"


@asynccontextmanager
async def lobby(sim):
    async with SimulatedCluster(sim, start, nodes=1) as cluster, cluster.client() as client:
        with CALLER.set(Caller("acme", "ann")):
            yield cluster, client, client.proxy(Room, ROOM)


def test_each_method_refuses_another_tenant():
    async def scenario(sim):
        async with lobby(sim) as (_, _, room):
            for method, *arguments in [(room.snapshot,), (room.post, "1", "hi"), (room.visit, "a"), (room.leave, "a")]:
                with CALLER.set(Caller("globex", "eve")), pytest.raises(Refused):
                    await method(*arguments)

    simulate(scenario, seed=1)


def test_room_keeps_a_repeated_post_once_and_forgets_the_oldest():
    async def scenario(sim):
        async with lobby(sim) as (_, _, room):
            for number in [*range(HISTORY + 1), 1]:
                await room.post(str(number), str(number))
            assert [int(message.text) for message in (await room.snapshot()).messages] == list(range(1, HISTORY + 1))

    simulate(scenario, seed=1)


def test_post_that_is_repeated_after_others_have_pushed_it_out_does_not_return():
    async def scenario(sim):
        async with lobby(sim) as (_, _, room):
            await room.post("1", "from ann")
            with CALLER.set(Caller("acme", "bob")):
                for number in range(HISTORY):
                    await room.post(str(number), "from bob")
            await room.post("1", "from ann")
            assert [message.text for message in (await room.snapshot()).messages] == ["from bob"] * HISTORY

    simulate(scenario, seed=1)


def test_room_forgets_the_ids_of_the_user_who_has_been_silent_longest_also_after_a_deploy():
    async def scenario(sim):
        async def post(user, post_id):
            with CALLER.set(Caller("acme", user)):
                await room.post(post_id, "hi")

        async with lobby(sim) as (cluster, _, room):
            for user in ("ann", "bob", *map(str, range(HISTORY - 2))):
                await post(user, "1")
            await post("ann", "2")
            await cluster.start("node-2")
            await cluster.stop("node-1")
            for user in ("newcomer", "ann", "bob"):
                await post(user, "1")
            assert [message.author for message in (await room.snapshot()).messages[-2:]] == ["newcomer", "bob"]

    simulate(scenario, seed=1)


def test_connection_without_visits_goes_offline_also_after_a_deploy():
    async def scenario(sim):
        async with lobby(sim) as (cluster, _, room):
            await room.visit("silent")
            await cluster.start("node-2")
            await cluster.stop("node-1")
            assert (await room.snapshot()).online == {"silent": "ann"}
            for _ in range(2):
                await room.visit("alive")
                await trio.sleep(ABSENCE - 5)
            assert (await room.snapshot()).online == {"alive": "ann"}

    simulate(scenario, seed=1)


def test_follower_gets_each_token_of_an_answer_that_outlasts_its_node_once(caplog):
    async def scenario(sim):
        async with lobby(sim) as (cluster, client, room), client.follow_topic(changes_of(ROOM), Change) as changes:
            await room.post("1", "Can you count to 250?")
            await trio.sleep(1)
            updates = with_snapshots(changes, room.snapshot)
            answer = (await anext(updates)).messages[1]
            await cluster.start("node-2")
            await cluster.stop("node-1")
            while not answer.done:
                update = await anext(updates)
                if isinstance(update, Change):
                    answer.text, answer.done = answer.text + update.part.text, update.part.done
                else:
                    answer = update.messages[1]
            assert answer.text.split() == [str(number + 1) for number in range(250)]

    simulate(scenario, seed=1)
    assert "its work was cancelled" in caplog.text
