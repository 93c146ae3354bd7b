"""Prints the readings of one device, and opens the stream again when its actor has moved."""

import sys

import trio

from casty_trio import ClusterClient
from casty_trio.errors import AskError
from examples.devices.gateway import Device


async def main(device_id: str) -> None:
    async with ClusterClient(system_name="plant", store="plant.db") as client:
        device = client.proxy(Device, device_id)
        while True:
            try:
                async with client.stream(device.readings) as readings:
                    async for reading in readings:
                        print(reading, flush=True)
            except AskError as error:
                print("some readings may be missing:", error, flush=True)
                await trio.sleep(1)


trio.run(main, sys.argv[1])
