"""Hostile peers over real sockets: the node still serves its clients, uses little memory and logs the reason (W2, W6)."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._cli.node.event_loops import LOOPS
from tests.cluster.remote.attacker import ATTACKS
from tests.sim.shop import NAME, SHARDS, Carts, GetAll, entity_request

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

ROOT = Path(__file__).parents[3]
MAX_DURATION = float(os.environ.get("CASTY_MAX_ASK_SECONDS", "2.0"))
"""Limit in seconds for each ask of another client. `nox -s faults -- hostile` sets 0.1, for an idle machine."""
MAX_GROWTH = 50 * 1024
"""Limit for the memory growth of the node, in KiB."""


class Node(NamedTuple):
    port: int
    process: subprocess.Popen[str]
    log: Path

    def memory(self) -> int:
        """The resident memory of the process in KiB."""
        pages = Path(f"/proc/{self.process.pid}/statm").read_text(encoding="ascii").split()[1]
        return int(pages) * 4

    def logs(self) -> list[str]:
        return self.log.read_text(encoding="utf-8").splitlines()


def command(program: str, *arguments: object) -> list[str]:
    return [sys.executable, "-m", f"tests.cluster.remote.{program}", *map(str, arguments)]


@contextmanager
def node(loop: str) -> Iterator[Node]:
    """Run a node in its own process."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE")}  # too slow
    environment["PYTHONPATH"] = str(ROOT)
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with (
            log.open("w", encoding="utf-8") as errors,
            subprocess.Popen(
                command("attacked_node", loop), cwd=ROOT, env=environment, stdin=-1, stdout=-1, stderr=errors, text=True
            ) as process,
        ):
            try:
                assert process.stdout is not None
                yield Node(int(process.stdout.readline()), process, log)
            finally:
                output, _ = process.communicate(timeout=30)
        print(output, log.read_text(encoding="utf-8")[:2000])
    assert process.returncode == 0


async def ask_repeatedly(port: int, durations: list[float], *, task_status: trio.TaskStatus[None]) -> None:
    """A client that asks every few milliseconds. It appends the duration of each ask to ``durations``."""
    async with ClusterClient([("127.0.0.1", port)], NAME) as client:
        carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
        for number in range(1_000_000):
            started = time.perf_counter()
            assert await client.ask(carts, entity_request("steady", GetAll)) == ()
            durations.append(time.perf_counter() - started)
            if number == 100:
                durations.clear()
                task_status.started()
            await trio.sleep(0.005)


EXPECTED_LOGS: dict[str, list[str]] = {
    "garbage": ["refused a connection from 127.0.0.1: protocol: ", "connection to garbage ended: "],
    "oversized_frames": [f"a frame declares 4294967295 bytes; {limit} are allowed" for limit in (4096, 65536)],
    "slow_handshakes": ["the handshake took more than 5.0 s"],
    "silent_connections": ["crowded: newer connections took its place"],
    "tiny_frames": [
        "connection to tiny_frames-13 ended: protocol error: a second SUBSCRIBE",
        "a message for /x/ from tiny_frames-32 is refused: an entity id is a string",
    ],
    "deep_nesting": ["an offer is malformed", "EntityFrame is malformed"],
    "unknown_types": ["os:system"],
    "too_many_asks": ["open asks, the most allowed"],
}


class Outcome(NamedTuple):
    longest: float
    growth: int
    logs: list[str]


def measure_attack(attack: str, loop: str) -> Outcome:
    """Run an attack against a new node, and measure the asks of another client meanwhile."""
    durations = list[float]()

    async def ask_during_attack() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(ask_repeatedly, attacked.port, durations)
            await trio.run_process(command("attacker", attack, attacked.port), cwd=ROOT)
            await trio.sleep(0.1)  # the node still handles the last frames
            nursery.cancel_scope.cancel()

    with node(loop) as attacked:
        before = attacked.memory()
        trio.run(ask_during_attack)
        growth = attacked.memory() - before
        logs = attacked.logs()
    print(f"{attack}: {len(durations)} asks, the longest took {max(durations) * 1000:.1f} ms; memory growth: {growth} KiB")
    return Outcome(max(durations), growth, logs)


@pytest.mark.parametrize("attack", ATTACKS)
@pytest.mark.parametrize("loop_name", LOOPS)
def test_attacked_node_serves_other_clients(attack: str, loop_name: str) -> None:
    outcome = measure_attack(attack, loop_name)
    assert outcome.longest < MAX_DURATION
    assert outcome.growth <= MAX_GROWTH
    for text in EXPECTED_LOGS[attack]:
        assert len([line for line in outcome.logs if text in line]) == 1, (text, outcome.logs)
    assert len(outcome.logs) < 20, outcome.logs
