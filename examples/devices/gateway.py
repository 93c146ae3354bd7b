"""One sharded actor stays connected to each device, and streams its readings."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress

import trio

from casty_trio import Actor, ApplicationError, Behaviors, ClusteredActorSystem, reentrant
from casty_trio.cluster import RendezvousHash

Connect = Callable[[str], Awaitable[trio.abc.ReceiveStream]]


class UnknownDeviceError(ApplicationError):
    pass


class Device(Actor):
    def __init__(self, addresses: Mapping[str, str], connect: Connect) -> None:
        self._address = addresses.get(self.ctx.id)
        self._connect = connect
        self._latest: float | None = None
        self._readers: set[trio.MemorySendChannel[float]] = set()

    async def on_start(self) -> None:
        if self._address is None:
            # The id is not in the configuration, so the cluster has to forget it.
            self.ctx.passivate()
        else:
            self.ctx.start_soon(self._stay_connected, self._address)

    async def latest(self) -> float | None:
        self._refuse_if_unknown()
        return self._latest

    @reentrant
    async def readings(self) -> AsyncIterator[float]:
        self._refuse_if_unknown()
        send, receive = trio.open_memory_channel[float](100)
        self._readers.add(send)
        try:
            async for reading in receive:
                yield reading
        finally:
            self._readers.remove(send)

    def _refuse_if_unknown(self) -> None:
        if self._address is None:
            raise UnknownDeviceError(self.ctx.id)

    async def _stay_connected(self, address: str) -> None:
        while True:
            try:
                with trio.fail_after(10):
                    connection = await self._connect(address)
                async with connection:
                    await self._read_frames(connection)
            except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
                self.ctx.log.warning("no connection: %r", error)
            await trio.sleep(5)

    async def _read_frames(self, connection: trio.abc.ReceiveStream) -> None:
        rest = b""
        while len(rest) < 1024:  # a device that never ends its line loses the connection
            with trio.fail_after(30):  # a device that loses power does not close the connection
                chunk = await connection.receive_some()
            if not chunk:
                return
            *frames, rest = (rest + chunk).split(b"\n")
            for frame in frames:
                try:
                    self._publish(float(frame))
                except ValueError:
                    self.ctx.log.warning("bad frame: %r", frame)

    def _publish(self, reading: float) -> None:
        self._latest = reading
        for reader in self._readers:
            with suppress(trio.WouldBlock):  # a slow reader misses readings, and delays nobody else
                reader.send_nowait(reading)


def spawn_devices(node: ClusteredActorSystem, addresses: Mapping[str, str], connect: Connect) -> None:
    device = Behaviors.of(Device, addresses, connect)
    node.spawn(Behaviors.sharded(device, remember_entities=True, allocation=RendezvousHash()))
