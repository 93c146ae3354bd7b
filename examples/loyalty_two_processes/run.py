"""Starts a node and a client in two processes, twice, and prints their output.

The second node continues with the stored points of the first one.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = "examples.loyalty_two_processes"


def python(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", f"{PACKAGE}.{module}", *arguments]


def run(file: Path) -> None:
    with subprocess.Popen(python("node", "0", str(file)), cwd=ROOT, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None  # it is a pipe
            port = node.stdout.readline().strip()
            client = subprocess.run(
                python("client", port, str(file)), cwd=ROOT, stdout=subprocess.PIPE, text=True, timeout=30, check=True
            )
        finally:
            node.terminate()
        print("── Client ──", client.stdout, "── Node ──", node.stdout.read(), sep="\n")
    assert node.returncode == 0, f"the node ended with {node.returncode}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        for _ in range(2):
            run(Path(folder, "loyalty.db"))
