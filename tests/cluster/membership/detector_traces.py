"""Readable traces of the failure detector, in ``golden/*.txt``.

`python -m tests.cluster.membership.detector_traces` writes them again.

A line with ``#`` is a comment, and one with ``>`` an input. All others are effects of the state machine, and are compared.
Inputs:

    > node 10 monitored=2 ...             a new state machine with this uid and these settings
    > TIME members 20 30                  an input at a time; others are tick, ping FROM SEQ, pong FROM SEQ,
                                          probe FROM TARGET NUMBER, reply FROM TARGET NUMBER yes|no,
                                          refuted UID
    > until TIME replying 20 30          runs due timers; these nodes reply to every ping after 0.1 seconds
"""

import heapq
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from casty_trio._cluster.membership.failure_detector import (
    DetectorEffect,
    FailureDetector,
    NodeLate,
    SendHeartbeat,
    SuspectMember,
    TrustMember,
)
from casty_trio._cluster.membership.messages import Ping, Pong, Probe, ProbeReply
from casty_trio.settings import DetectorSettings

FOLDER = Path(__file__).parent / "golden"


def describe(effect: DetectorEffect) -> str:
    """Return an effect as text."""
    match effect:
        case SendHeartbeat(uid, Ping(seq)):
            return f"ping {uid} ({seq})"
        case SendHeartbeat(uid, Pong(seq)):
            return f"pong {uid} ({seq})"
        case SendHeartbeat(uid, Probe(target, number)):
            return f"probe {uid}: can you reach {target}? ({number})"
        case SendHeartbeat(uid, reply):
            return f"reply {uid}: {reply}"
        case SuspectMember(uid):
            return f"SUSPECT {uid}"
        case TrustMember(uid):
            return f"TRUST {uid}"
        case NodeLate(seconds):
            return f"LATE by {seconds:.3f} s"


class Trace:
    """Runs the inputs of one file."""

    def __init__(self) -> None:
        self.detector = FailureDetector(0, DetectorSettings(), random.Random(1))
        self.pongs: list[tuple[float, int, int]] = []

    def node(self, uid: str, *settings: str) -> None:
        values: dict[str, int] = {}
        for setting in settings:
            name, value = setting.split("=")
            values[name] = int(value)
        self.detector = FailureDetector(int(uid), DetectorSettings(), random.Random(1), **values)
        self.pongs = []

    def step(self, now: float, kind: str, *arguments: str) -> list[DetectorEffect]:
        """Apply one input."""
        numbers = [int(argument) for argument in arguments if argument.isdigit()]
        detector = self.detector
        match kind:
            case "members":
                detector.set_members(now, numbers)
                return []
            case "tick":
                return detector.tick(now)
            case "refuted":
                detector.on_refuted(now, *numbers)
                return []
        sender, *fields = numbers
        kinds: dict[str, Any] = {"ping": Ping, "pong": Pong, "probe": Probe, "reply": ProbeReply}
        reply = [arguments[-1] == "yes"] if kind == "reply" else []
        return detector.on_message(now, sender, kinds[kind](*fields, *reply))

    def line(self, now: float, name: str, effects: list[DetectorEffect]) -> str:
        health = self.detector.statistics.health
        text = "; ".join([*map(describe, effects), *([f"health {health}"] if health else [])]) or "-"
        return f"    {now:7.3f}  {name:<14} {text}"

    def until(self, end: float, replying: set[int]) -> Iterator[str]:
        """Let virtual time pass."""
        while True:
            time = min(self.detector.next_wakeup, self.pongs[0][0] if self.pongs else end)
            if time >= end:
                return
            if time == self.detector.next_wakeup:
                name, effects = "tick", self.detector.tick(time)
            else:
                _, seq, uid = heapq.heappop(self.pongs)
                name, effects = f"pong {uid} ({seq})", self.detector.on_message(time, uid, Pong(seq))
            yield self.line(time, name, effects)
            for effect in effects:
                if isinstance(effect, SendHeartbeat) and isinstance(effect.message, Ping) and effect.uid in replying:
                    heapq.heappush(self.pongs, (time + 0.1, effect.message.seq, effect.uid))

    def play(self, line: str) -> Iterator[str]:
        """Apply one line of input, and yield the resulting lines."""
        first, *arguments = line.removeprefix(">").split()
        if first == "node":
            self.node(*arguments)
        elif first == "until":
            yield from self.until(float(arguments[0]), {int(argument) for argument in arguments[2:]})
        else:
            before = self.detector.next_wakeup
            effects = self.step(float(first), *arguments)
            after = self.detector.next_wakeup
            yield self.line(float(first), arguments[0], effects) + (f"; wakes at {after:.3f}" if after != before else "")


def replay(text: str) -> str:
    """Return the text of a file with the current effects."""
    trace, lines = Trace(), list[str]()
    for line in text.splitlines():
        if line.startswith(">"):
            lines += [line, *trace.play(line)]
        elif not line or line.startswith("#"):
            lines.append(line)
    return "\n".join(lines) + "\n"


def main() -> None:
    for path in sorted(FOLDER.glob("*.txt")):
        text = path.read_text()
        path.write_text(replay(text))
        print(path.name, "as it was" if path.read_text() == text else "changed", file=sys.stderr)


if __name__ == "__main__":
    main()
