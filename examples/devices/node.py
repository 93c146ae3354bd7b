"""A node of the gateway. It reads the addresses of the devices from `devices.json`."""

import json
from contextlib import suppress
from pathlib import Path

import trio

from casty_trio import ClusteredActorSystem, shutdown_on_signals
from examples.devices.gateway import Device, UnknownDeviceError, spawn_devices


async def connect(address: str) -> trio.SocketStream:
    host, _, port = address.rpartition(":")
    return await trio.open_tcp_stream(host, int(port))


async def main(addresses: dict[str, str]) -> None:
    node = ClusteredActorSystem("plant", store="plant.db")
    async with node, shutdown_on_signals(node):  # leaves the cluster at Ctrl-C
        spawn_devices(node, addresses, connect)
        for device_id in addresses:
            # The first call starts the actor, on whichever node the cluster chooses.
            with suppress(UnknownDeviceError):  # that node may still have an older configuration
                await node.proxy(Device, device_id).latest()
        print("ready", flush=True)
        await trio.sleep_forever()


trio.run(main, json.loads(Path("devices.json").read_text()))
