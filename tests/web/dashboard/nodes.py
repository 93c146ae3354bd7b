"""Nodes with their dashboards, each in its own process."""

import os
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

from anyio.from_thread import BlockingPortal, start_blocking_portal

from casty_trio import ClusterClient
from tests.cluster.membership.chaos.processes import reserve_ports
from tests.web.server import PATIENCE, ROOT

TOKEN = "a-token-of-enough-characters"


@dataclass
class Nodes:
    """The processes and the addresses by node id, and a client. It runs in a thread, because Playwright has this one."""

    processes: dict[str, subprocess.Popen[bytes]]
    urls: dict[str, str]
    client: ClusterClient
    portal: BlockingPortal


@contextmanager
def running_nodes(
    folder: Path, count: int, program: str = "tests.web.dashboard.program:Note", store: str = ""
) -> Generator[Nodes]:
    """Start the nodes n1, n2 and so on, with actions. The block starts when all are ready. The default store is SQLite."""
    store, processes, urls = store or str(folder / "store.db"), {}, {}
    variables = {**os.environ, "CASTY_HTTP_TOKEN": TOKEN}
    with ExitStack() as stack:
        for number, port in enumerate(stack.enter_context(reserve_ports(count, Random())), 1):
            node = f"n{number}"
            command = [sys.executable, "-m", "casty_trio", "node", program, "--system=notes"]
            command += [f"--store={store}", f"--node-id={node}", f"--ready-file={folder / node}"]
            command += [f"--http=127.0.0.1:{port}", "--http-actions"]
            processes[node] = stack.enter_context(subprocess.Popen(command, cwd=ROOT, env=variables))
            stack.callback(processes[node].kill)
            urls[node] = f"http://127.0.0.1:{port}/"
        deadline = time.monotonic() + PATIENCE
        while not all((folder / node).exists() for node in processes):
            assert all(process.poll() is None for process in processes.values()), "a node has ended"
            assert time.monotonic() < deadline, "a node is not ready"
            time.sleep(0.05)
        portal = stack.enter_context(start_blocking_portal())
        client = stack.enter_context(portal.wrap_async_context_manager(ClusterClient(system_name="notes", store=store)))
        yield Nodes(processes, urls, client, portal)
