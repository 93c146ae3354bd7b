"""Simulation of a node and its clients: a seed gives the same run in every process (I19)."""

import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

from casty_trio.testing import simulate
from tests.sim import canary

ROOT = Path(__file__).parents[2]


@pytest.mark.long
def test_processes_with_different_hash_seeds_print_the_same_digest() -> None:
    programs = [
        subprocess.Popen(
            [sys.executable, canary.__file__ or "", "7"],
            env={**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])},
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        for hash_seed in range(1, 5)
    ]
    output = [program.communicate(timeout=100)[0].strip() for program in programs]
    assert [program.returncode for program in programs] == [0, 0, 0, 0]
    assert len(set(output)) == 1, output


def test_digest_depends_only_on_the_seed(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    one, same, other = (simulate(canary.scenario, seed) for seed in (3, 3, 4))
    assert (one.digest, one.steps, one.seconds) == (same.digest, same.steps, same.seconds)
    assert one.network == same.network
    assert one.digest != other.digest
