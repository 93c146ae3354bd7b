"""A contact does not forward a message whose type name the protocol reserves."""

from typing import Any

import anyio
import pytest

from casty_trio import ActorRef, Behaviors, ClusterClient
from casty_trio._wire.serialization.encoded_message import EncodedMessage
from casty_trio.errors import RequestRefusedError
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, cluster, run


def test_contact_refuses_a_message_that_poses_as_a_failure() -> None:
    """K7: the next node would close its connection to the contact, and the asks of others would fail."""
    unused: Any = None
    forged = EncodedMessage("$failed", b"\x01", unused, unused)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")
            service: ActorRef[object] = nodes.systems["n2"].spawn(Behaviors.ignore(), "service")
            nodes.systems["n2"].client_receptionist().register_service(service)
            await anyio.sleep(5)
            async with ClusterClient([nodes.systems["n1"].address], NAME, env=sim.env("client")) as client:
                remote: ActorRef[object] = client.service_ref(service.path)
                with pytest.raises(RequestRefusedError, match=r"a client cannot send a \$failed"):
                    await client.ask(remote, lambda _: forged)

    run(scenario)
