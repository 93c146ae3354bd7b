"""A forked process that outlives its killed node keeps neither the ports of the node nor the lock of its store."""

import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs fork and /proc")

PROGRAM = """
import os, signal

def setup(system):
    signal.signal(signal.SIGUSR2, fork)
    print("handles the signal", flush=True)

def fork(*_):
    if os.fork() == 0:
        os.write(1, f"forked {os.getpid()}\\n".encode())  # the signal may have interrupted a print
        signal.pause()
"""


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_orphan_keeps_nothing_that_the_next_node_needs(loop: str, tmp_path: Path) -> None:
    (tmp_path / "forking.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "casty_trio", "node", "forking:setup", "--system=shop", "--store=db"]
    command += ["--port=0", "--http=127.0.0.1:0", f"--loop={loop}"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, start_new_session=True) as node:
        try:
            assert node.stdout is not None
            ports: list[str] = []
            missing = {"for a login link", "handles the signal"}  # the server and the program start in any order
            while missing:
                line = next(node.stdout)
                ports += re.findall(r"127\.0\.0\.1:(\d+)", line)
                missing = {each for each in missing if not line.startswith(each)}
            assert len(set(ports)) == 2
            node.send_signal(signal.SIGUSR2)
            orphan = next(line.split()[1] for line in node.stdout if line.startswith("forked"))
            node.kill()
            node.wait()
            for port in ports:
                socket.create_server(("127.0.0.1", int(port))).close()
            assert "db-lock" not in [each.readlink().name for each in Path(f"/proc/{orphan}/fd").iterdir()]
        finally:
            os.killpg(node.pid, signal.SIGKILL)
