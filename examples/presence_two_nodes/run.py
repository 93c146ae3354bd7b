"""Starts two nodes and the monitor in three processes, and prints their output."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = "examples.presence_two_nodes"


def start(stack: ExitStack, module: str, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", f"{PACKAGE}.{module}", *arguments]
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    stack.enter_context(process)  # waits for the end of the process, after the next callback
    stack.callback(process.terminate)
    return process


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None  # it is a pipe
    return process.stdout.readline().strip()


def main() -> None:
    with ExitStack() as stack:
        first = start(stack, "node", "alice")
        port = read_line(first)
        monitor = start(stack, "monitor", port)
        print(read_line(monitor))  # alice has joined
        second = start(stack, "node", "bob", "0", port)
        read_line(second)
        print(read_line(monitor))  # bob has joined, on another node
        print(read_line(first))
        print(read_line(second))
        print(read_line(monitor))  # alice has stopped
        second.terminate()  # stops bob, too
        print(read_line(monitor))
        monitor.wait(30)
        second.wait(30)  # before the second signal, which would end it immediately
    assert (first.returncode, second.returncode, monitor.returncode) == (0, 0, 0)


if __name__ == "__main__":
    main()
