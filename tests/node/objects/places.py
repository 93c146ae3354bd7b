"""A `Desk` in each place of a simulated cluster, and a caller for it."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import anyio
from anyio.abc import TaskStatus

from casty_trio import ActorRef, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem
from casty_trio.testing import Simulation
from tests.actors.objects.desks import LOG, RESTART, Caller, Consumer, Desk
from tests.node.objects.test_other_processes import client_of
from tests.node.test_planned_stop_on_both_loops import node

HOSTED = ["sharded", "singleton"]
"""The places that can move. `desk_at` calls them from their own node."""

REMOTE = ["node", "client"]
"""The callers in another process: a node calls a plain actor, and a client calls a sharded one."""


def supervised_desk(entity_id: str = "") -> Behavior[Call[Desk]]:
    return Behaviors.supervise(Behaviors.of(Desk), RESTART)


def desk_of(caller: ClusteredActorSystem | ClusterClient, entity_id: str = "ann") -> Desk:
    return caller.proxy(Desk, caller.entity_ref("desks", entity_id))


def _spawn(system: ClusteredActorSystem, place: str, **options: Any) -> ActorRef[Call[Desk]]:
    if place in ("sharded", "client"):
        system.spawn(Behaviors.sharded(supervised_desk, num_shards=1, **options), "desks")
        return desk_of(system).ref
    return system.spawn(
        Behaviors.singleton(supervised_desk()) if place == "singleton" else supervised_desk(), "desk", **options
    )


@asynccontextmanager
async def desk_at(sim: Simulation, place: str, **options: Any) -> AsyncIterator[tuple[Caller, Desk]]:
    """A caller, its proxy of a running desk on the node ``a``, and an empty `LOG`. A remote caller's host is ``place``."""
    async with node(sim, "a") as a, AsyncExitStack() as stack:
        caller: Caller = a
        ref = _spawn(a, place, **options)
        if place == "client":
            caller = client = await stack.enter_async_context(client_of(sim))
            ref = desk_of(client).ref
        elif place == "node":
            caller = other = await stack.enter_async_context(node(sim, "node"))
            await other.wait_for(2)
            ref = other.resolve(ref.address)
        desk = caller.proxy(Desk, ref)
        await desk.ordinary()
        LOG.clear()
        yield caller, desk


@asynccontextmanager
async def desk_on_leaving_node(
    sim: Simulation, place: str, consumer: str = ""
) -> AsyncIterator[tuple[ClusteredActorSystem, Desk]]:
    """The node ``b``, and its proxy of a desk on the node ``a``, which starts to leave after a second.

    If ``consumer`` is "call" or "stream", an actor on ``a`` waits for the desk in that way.
    """
    is_ready = anyio.Event()

    async def host(task_status: TaskStatus[None]) -> None:
        async with desk_at(sim, place) as (a, local_desk):
            if consumer:
                await a.start(Consumer, local_desk, consumer)
            task_status.started()
            await is_ready.wait()
            await anyio.sleep(1)

    async with anyio.create_task_group() as group:
        await group.start(host)
        async with node(sim, "b") as b:
            await b.wait_for(2)
            desk = b.proxy(Desk, _spawn(b, place), call_timeout=99)
            await desk.ordinary()
            LOG.clear()
            is_ready.set()
            yield b, desk
