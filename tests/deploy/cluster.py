"""Three node processes with PostgreSQL, a client that keeps them busy, and a Prometheus that watches them."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

import anyio
import httpx
from anyio.from_thread import start_blocking_portal

from casty_trio import ClusterClient
from casty_trio.errors import AskError, StepFailedError
from tests.cluster.membership.chaos.processes import reserve_ports
from tests.deploy.program import Mail, Till, send_receipt
from tests.deploy.prometheus import prometheus_server
from tests.stores.postgres import postgres_server

ROOT = Path(__file__).parents[2]
COMMAND = [sys.executable, "-m", "casty_trio"]
SECRET = "c2VjcmV0LW9mLXRoZS10ZXN0cy1vZi1pbmNpZGVudHM"
TOKEN = "a-token-of-enough-characters"
VARIABLES = {**os.environ, "CASTY_SECRET": SECRET, "CASTY_HTTP_TOKEN": TOKEN}


class WatchedCluster:
    """Starts all processes. They end with ``stack``.

    Attributes:
        addresses: the HTTP address of each node, by its id.
        nodes: the process of each node, by its id.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        port, *ports = stack.enter_context(reserve_ports(7, Random()))
        self._ports = {node: ports.pop() for node in ("node-1", "node-2", "node-3")}
        self.addresses = {node: f"127.0.0.1:{ports.pop()}" for node in self._ports}
        self.prometheus = stack.enter_context(prometheus_server(folder, port, self.addresses.values()))
        self.postgres = stack.enter_context(postgres_server(fsync=False))
        self._options = ["--system=shop", f"--store={self.postgres.get_uri()}"]
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        for node in self.addresses:
            self.start(node)
        self._wait_until(lambda: len(self.prometheus.query('casty_shards{type="mailer"}')) == 3, 60)
        self.portal = stack.enter_context(start_blocking_portal("trio"))
        client = ClusterClient(system_name="shop", store=self.postgres.get_uri(), secret=SECRET, messages=[Mail])
        self.client = stack.enter_context(self.portal.wrap_async_context_manager(client))
        tills = cycle(range(30))
        stack.enter_context(self.repeating(lambda: self.client.entity(Till, f"healthy-{next(tills)}").add()))

    def start(self, node: str) -> None:
        """Start the process of a node."""
        command = [*COMMAND, "node", "tests.deploy.program:start", *self._options, f"--node-id={node}"]
        command += [f"--port={self._ports[node]}", f"--http={self.addresses[node]}", "--client-inspect"]
        with (self._folder / f"{node}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=ROOT, env=VARIABLES, stdout=log, stderr=log)
        self.nodes[node] = self._stack.enter_context(process)
        self._stack.callback(self.nodes[node].kill)

    def restart(self, node: str) -> None:
        """Replace the process of a node as a deploy does, and wait until the new one has shards."""
        shards = f'casty_shards{{type="Till", node="{node}"}} > 0'
        self.nodes[node].terminate()
        assert self.nodes[node].wait(60) == 0
        self._wait_until(lambda: not self.prometheus.query(shards), 30)
        self.start(node)
        self._wait_until(lambda: self.prometheus.query(shards), 60)

    def run_jobs(self, number: int, *, fails: bool) -> None:
        """Run jobs until they have ended."""

        async def run() -> None:
            handle = await self.client.job(send_receipt).start(fails=fails)
            with anyio.fail_after(30), suppress(StepFailedError):
                await handle.result()

        for _ in range(number):
            self.portal.call(run)

    @contextmanager
    def repeating(self, call: Callable[[], Awaitable[object]]) -> Generator[None]:
        """Repeat a call of the client up to twenty times a second, whether it fails or not."""

        async def repeat() -> None:
            while True:
                with suppress(AskError):
                    await call()
                await anyio.sleep(0.05)

        task = self.portal.start_task_soon(repeat)
        try:
            yield
        finally:
            task.cancel()

    def wait_until_healthy(self) -> None:
        """Wait until all nodes have committed calls for some scrapes, and no alert is pending or firing."""
        busy = 'rate(casty_call_committing_seconds_count{method="add"}[3s]) > 0'
        self._wait_until(lambda: len(self.prometheus.query(busy)) == 3 and not self.prometheus.alerts(), 60)

    def wait_for_alert(self, name: str) -> Any:
        """Wait for at most 30 seconds until an alert fires, and return it."""
        return self._wait_until(lambda: [each for each in self.firing() if each["labels"]["alertname"] == name], 30)[0]

    def firing(self) -> list[Any]:
        return [alert for alert in self.prometheus.alerts() if alert["state"] == "firing"]

    def assert_named(self, problem: str) -> None:
        """Check that the dashboard and ``top`` list a problem, which is a pattern for its kind and its subject.

        ``top`` contacts the first node, and so does not need the store.
        """
        listed = re.findall(r'<li data-key="([^"]*)"', self.page("/"))
        assert any(re.fullmatch(problem, each) for each in listed), listed
        command = [*COMMAND, "top", "--system=shop", f"--contact=127.0.0.1:{self._ports['node-1']}"]
        result = subprocess.run(command, env=VARIABLES, capture_output=True, text=True, check=False)
        printed = [" ".join(line.split()[:2]) for line in result.stdout.splitlines()]
        assert any(re.fullmatch(problem, each) for each in printed), result.stdout + result.stderr

    def page(self, path: str) -> str:
        """A page of the first node."""
        url, headers = f"http://{self.addresses['node-1']}{path}", {"Authorization": f"Bearer {TOKEN}"}
        return httpx.get(url, headers=headers, timeout=30, trust_env=False).raise_for_status().text

    def _wait_until(self, condition: Callable[[], object], seconds: float) -> Any:
        deadline = time.monotonic() + seconds
        while not (result := condition()):
            assert time.monotonic() < deadline, f"the alerts are {self.prometheus.alerts()}; the logs are in {self._folder}"
            time.sleep(0.2)
        return result
