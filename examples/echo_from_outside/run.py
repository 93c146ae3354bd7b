"""Starts two nodes and a client in three processes, and prints their output."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = "examples.echo_from_outside"


def python(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", f"{PACKAGE}.{module}", *arguments]


def node(stack: ExitStack, name: str, *seeds: str) -> tuple[subprocess.Popen[str], str]:
    """Start a node, and wait until it prints its port."""
    process = subprocess.Popen(python("node", name, "0", *seeds), cwd=ROOT, stdout=subprocess.PIPE, text=True)
    stack.enter_context(process)  # waits for the end of the process, after the next callback
    stack.callback(process.terminate)
    assert process.stdout is not None  # it is a pipe
    return process, process.stdout.readline().strip()


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def main() -> None:
    with ExitStack() as stack:
        first, port = node(stack, "node-1")
        second, _ = node(stack, "node-2", port)
        client = subprocess.run(python("client", port), cwd=ROOT, stdout=subprocess.PIPE, text=True, timeout=30, check=True)
        print("── Client ──", client.stdout, "── Nodes ──", read_line(first), read_line(second), sep="\n")
    assert (first.returncode, second.returncode) == (0, 0)


if __name__ == "__main__":
    main()
