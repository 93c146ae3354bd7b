"""An etcd server for the tests, and what other servers of the tests also need."""

import shutil
import subprocess
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from tests.helpers.shared_resources import reserve_ports

START_TIMEOUT = 50.0


@contextmanager
def running(name: str, folder: Path, options: Mapping[str, object], is_ready: Callable[[], bool]) -> Generator[None]:
    """Run a server in a folder, and wait until it is ready. Skips the test if the program is not installed."""
    program, log = shutil.which(name), folder / f"{name}.log"
    if program is None:
        pytest.skip(f"{name} is missing: docs/develop/contributing.md shows how to install it")
    command = [program, *(f"--{option}={value}" for option, value in options.items())]
    with log.open("wb") as output, subprocess.Popen(command, cwd=folder, stdout=output, stderr=output) as server:
        try:
            deadline = time.monotonic() + START_TIMEOUT
            while True:
                with suppress(httpx.TransportError):
                    if is_ready():
                        break
                if server.poll() is not None or time.monotonic() > deadline:
                    pytest.fail(f"{name} has not started:\n{log.read_text()[-3_000:]}")
                time.sleep(0.1)
            yield
        finally:
            server.kill()


@contextmanager
def etcd_server(folder: Path) -> Generator[str]:
    """Start etcd, and yield its address."""
    url, peers = (f"http://127.0.0.1:{port}" for port in reserve_ports(2))
    options = {
        "listen-client-urls": url,
        "advertise-client-urls": url,
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "initial-cluster": f"default={peers}",
    }
    with running("etcd", folder, options, lambda: httpx.get(f"{url}/health", trust_env=False).is_success):
        yield url


@contextmanager
def etcd_learner(folder: Path, leader: str) -> Generator[str]:
    """Add a learner to the server ``leader``, as in the replacement of a member, and yield its address."""
    url, peers = (f"http://127.0.0.1:{port}" for port in reserve_ports(2))
    added = httpx.post(f"{leader}/v3/cluster/member/add", json={"peerURLs": [peers], "isLearner": True}, trust_env=False)
    members = (f"{each.get('name', 'learner')}={each['peerURLs'][0]}" for each in added.json()["members"])
    options = {
        "name": "learner",
        "listen-client-urls": url,
        "advertise-client-urls": url,
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "initial-cluster": ",".join(members),
        "initial-cluster-state": "existing",
    }
    folder.mkdir()
    with running("etcd", folder, options, lambda: httpx.get(f"{url}/version", trust_env=False).is_success):
        yield url
