"""Node in a process of its own, with a greeter service for clients.

`tests.cluster.membership.chaos.child` describes how it is
controlled."""

from dataclasses import dataclass

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, ServiceKey
from tests.cluster.membership.chaos.child import Child


@dataclass(frozen=True)
class Hi:
    """Requests the name of the node and the number of `Count` messages so far."""

    reply_to: ActorRef[tuple[str, int]]


@dataclass(frozen=True)
class Count:
    """Increases the counter of the greeter."""


KEY: ServiceKey[Hi | Count] = ServiceKey("greeter")
PATH = "greeter"


def greeter(node: str, count: int = 0) -> Behavior[Hi | Count]:
    def receive(ctx: ActorContext[Hi | Count], message: Hi | Count) -> Behavior[Hi | Count]:
        match message:
            case Hi(reply_to):
                reply_to.tell((node, count))
                return Behaviors.same()
            case Count():
                return greeter(node, count + 1)

    return Behaviors.receive(receive)


class GreeterNode(Child):
    """Child process that runs a node with a greeter."""

    def populate(self, system: ClusteredActorSystem) -> None:
        ref = system.spawn(Behaviors.discoverable(greeter(system.node_id), key=KEY), PATH)
        system.client_receptionist().register_service(ref)


if __name__ == "__main__":
    GreeterNode.main()
