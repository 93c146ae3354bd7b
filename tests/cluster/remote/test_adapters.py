"""Other processes reach an adapter for ten minutes after its last use, however many more its actor creates."""

from dataclasses import dataclass, field

import anyio
import pytest

from casty_trio import ActorContext, ActorRef, Behaviors, ClusteredActorSystem, ServiceKey, Topic
from casty_trio.testing import Simulation, simulate
from tests.node.test_planned_stop_on_both_loops import node, warnings_in

NEWS: Topic[int] = Topic("news")


@dataclass(frozen=True)
class Request:
    reply_to: ActorRef[int]


@dataclass
class Requests:
    """An actor sends as many requests to another node as its message says, each with a new adapter."""

    received: list[Request] = field(default_factory=list[Request])
    replies: list[str] = field(default_factory=list[str])

    async def start(self, a: ClusteredActorSystem, b: ClusteredActorSystem) -> ActorRef[int | str]:
        def collect(ctx: ActorContext[Request], request: Request) -> None:
            self.received.append(request)

        def receive(ctx: ActorContext[int | str], message: int | str) -> None:
            if message == 0:
                a.pubsub.subscribe(NEWS, ctx.adapter(str))
            elif isinstance(message, str):
                self.replies.append(message)
            else:
                for _ in range(message):
                    worker.tell(Request(ctx.adapter(str)))

        await b.wait_for(2)
        for each in (a, b):  # a service registers its messages
            each.spawn(Behaviors.discoverable(Behaviors.receive(collect), key=ServiceKey[Request]("worker")), "worker")
        worker: ActorRef[Request] = a.resolve("casty://shop@b:1/worker")
        return a.spawn(Behaviors.receive(receive), "manager")


def test_replies_to_more_than_1000_adapters_arrive() -> None:
    async def scenario(sim: Simulation) -> None:
        requests = Requests()
        async with node(sim, "a") as a, node(sim, "b") as b:
            (await requests.start(a, b)).tell(1_500)
            await anyio.sleep(5)
            for request in requests.received:
                request.reply_to.tell(1)
            await anyio.sleep(1)
        assert len(requests.replies) == 1_500

    simulate(scenario, seed=1)


def test_only_an_unused_adapter_is_forgotten_and_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        requests = Requests()
        async with node(sim, "a") as a, node(sim, "b") as b:
            manager = await requests.start(a, b)
            manager.tell(0)
            manager.tell(2)
            await anyio.sleep(400)
            used, unused = requests.received
            used.reply_to.tell(1)
            await anyio.sleep(400)
            manager.tell(1_500)
            await anyio.sleep(1)
            used.reply_to.tell(2)
            unused.reply_to.tell(3)
            b.pubsub.publish(NEWS, 4)
            await anyio.sleep(1)
        assert requests.replies == ["1", "2", "4"]
        assert ["an adapter of /manager is lost" in line for line in warnings_in(caplog)] == [True]

    simulate(scenario, seed=1)
