"""Tests of the gateway, on a virtual clock and with a sensor that needs no socket."""

import pytest
import trio
from trio.testing import MockClock

from casty_trio import ClusteredActorSystem
from casty_trio.testing import SimulatedCluster, Simulation, TestSystem, simulate
from examples.devices.gateway import Device, UnknownDeviceError, spawn_devices

ADDRESSES = {"boiler": "10.0.0.5:4000"}


class Sensor(trio.abc.ReceiveStream):
    """Sends a bad frame and a reading every second."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.sleep(1)
        return b"garbage\n21.5\n"

    async def aclose(self) -> None:
        pass


@pytest.mark.trio
async def test_readings_arrive_after_an_outage_of_a_minute(entity_system: TestSystem, autojump_clock: MockClock) -> None:
    end_of_outage = trio.current_time() + 60

    async def connect(address: str) -> Sensor:
        if trio.current_time() < end_of_outage:
            raise ConnectionRefusedError
        return Sensor()

    spawn_devices(entity_system, ADDRESSES, connect)
    device = entity_system.proxy(Device, "boiler")
    with trio.fail_after(70):
        async with entity_system.stream(device.readings) as readings:
            assert await anext(readings) == 21.5


async def connect_to_sensor(address: str) -> Sensor:
    return Sensor()


@pytest.mark.trio
async def test_an_unknown_device_is_refused_and_stops(entity_system: TestSystem, autojump_clock: MockClock) -> None:
    spawn_devices(entity_system, ADDRESSES, connect_to_sensor)
    with pytest.raises(UnknownDeviceError):
        await entity_system.proxy(Device, "bioler").latest()
    await trio.sleep(5)
    assert entity_system.report().type("Device").running == 0


@pytest.mark.usefixtures("actor_failures")
@pytest.mark.parametrize("seed", range(3))
def test_the_second_node_takes_over_a_device_without_a_call(seed: int) -> None:
    connected_from: list[str] = []

    def start(node: ClusteredActorSystem) -> None:
        async def connect(address: str) -> Sensor:
            connected_from.append(node.node_id)
            return Sensor()

        spawn_devices(node, ADDRESSES, connect)

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, start, nodes=1) as cluster, cluster.client() as client:
            device = client.proxy(Device, "boiler")
            await device.latest()  # the first call starts the actor
            await cluster.start("node-2")
            await cluster.stop("node-1")
            await trio.sleep(30)
            assert connected_from == ["node-1", "node-2"]
            assert await device.latest() == 21.5

    simulate(scenario, seed)
