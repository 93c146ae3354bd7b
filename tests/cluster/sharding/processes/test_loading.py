"""Rolling restart of real processes that spawn their type some time after they start."""

import sys
from subprocess import PIPE, Popen

import pytest
import trio

from casty_trio import ClusterClient, ShardEnvelope
from casty_trio._cli.node.event_loops import LOOPS
from tests.cluster.sharding.ask_load import AskLoad, MessageFactory
from tests.cluster.sharding.processes.loading import MODULE, Echo
from tests.helpers.shared_resources import reserve_ports


class Nodes:
    """The processes of the nodes, by port."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports
        self._processes: dict[int, Popen[bytes]] = {}

    def start(self, port: int) -> None:
        loop = LOOPS[self.ports.index(port) % len(LOOPS)]
        command = [sys.executable, "-m", MODULE, loop, f"n{port}", str(port), *map(str, self.ports)]
        self._processes[port] = Popen(command, stdout=PIPE)

    async def ready(self, port: int) -> None:
        output = self._processes[port].stdout
        assert output is not None
        assert await trio.to_thread.run_sync(output.readline) == b"ready\n"

    async def restart(self, port: int) -> None:
        self._processes[port].terminate()
        await trio.to_thread.run_sync(self._processes[port].communicate)
        self.start(port)
        await self.ready(port)

    def kill(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.communicate()


def request(number: int) -> MessageFactory:
    """The message of an ask whose reply takes some time."""
    return lambda reply_to: ShardEnvelope(f"user-{number % 100}", Echo(number, 0.02, reply_to))


@pytest.mark.long
async def test_no_ask_fails_while_slow_starting_processes_restart() -> None:
    """S2, C8, K4: also for clients whose contact is the restarting node."""
    ask_load, nodes = AskLoad("echo", 20, request, pause=0.02), Nodes(reserve_ports(3))
    try:
        for port in nodes.ports:
            nodes.start(port)
        for port in nodes.ports:
            await nodes.ready(port)
        async with trio.open_nursery() as clients:
            for place in range(3):
                contacts = [("127.0.0.1", port) for port in nodes.ports[place:] + nodes.ports[:place]]
                clients.start_soon(ask_load.run, ClusterClient(contacts, "loading"))
            await trio.sleep(1)
            for port in nodes.ports:
                await nodes.restart(port)
            await trio.sleep(1)
            ask_load.stop()
    finally:
        nodes.kill()
    assert ask_load.outcomes.pop("replied") > 100
    assert not ask_load.outcomes
