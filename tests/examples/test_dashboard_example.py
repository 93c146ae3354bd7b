"""The example with the dashboard, which runs until Ctrl-C."""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import httpx
import pytest

from tests.cluster.membership.chaos.processes import reserve_ports

PROGRAM = Path(__file__).parents[2] / "examples" / "dashboard" / "run.py"


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_example_prints_the_address_of_its_dashboard_and_ends_at_ctrl_c(loop: str) -> None:
    with reserve_ports(3, Random()) as ports:
        command = [sys.executable, "-W", "error", str(PROGRAM), "--incident=failing", "--ports", *map(str, ports)]
        variables = {**os.environ, "CASTY_LOOP": loop}
        with subprocess.Popen(
            command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
        ) as example:
            assert example.stdout is not None
            try:
                lines = [example.stdout.readline() for _ in range(4)]
                assert lines[0].startswith(f"Dashboard:    http://127.0.0.1:{ports[0]}/?token="), lines
                link = lines[0].split()[1]
                deadline = time.monotonic() + 30
                while "failing Cart/mallory" not in httpx.get(link, timeout=30, trust_env=False, follow_redirects=True).text:
                    assert time.monotonic() < deadline, "the dashboard does not show the incident"
                    time.sleep(0.2)
            finally:
                os.killpg(example.pid, signal.SIGINT)  # as a terminal does
            assert (example.stdout.read(), example.wait()) == ("", 0)
        assert not Path(lines[2].split()[1]).exists()
        for port in ports:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port)).close()
