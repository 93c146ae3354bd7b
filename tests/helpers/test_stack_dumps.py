"""The stacks of a test are printed only if it reaches its own timeout, because printing them can crash Python."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SLOW_TEST = """
import time, pytest

@pytest.mark.timeout({timeout}, method="thread")
def test_waits():
    time.sleep({seconds})
"""


def run_slow_test(folder: Path, *, seconds: int, timeout: int) -> subprocess.CompletedProcess[str]:
    """Run a test that has its own timeout in a worker of xdist. The default timeout is one second."""
    (folder / "test_slow.py").write_text(SLOW_TEST.format(seconds=seconds, timeout=timeout))
    options = ["-p", "tests.conftest", "-p", "no:cacheprovider", "-n1", "--max-worker-restart=0", "--timeout=1"]
    command = [sys.executable, "-m", "pytest", *options, "--rootdir", str(folder), str(folder)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_hanging_test_prints_where_it_waits(tmp_path: Path) -> None:
    assert "in test_waits" in run_slow_test(tmp_path, seconds=60, timeout=4).stderr


def test_slow_test_prints_no_stacks_within_its_own_timeout(tmp_path: Path) -> None:
    result = run_slow_test(tmp_path, seconds=2, timeout=60)
    assert result.returncode == 0, result.stdout
    assert "in test_waits" not in result.stderr


def test_no_fixed_time_prints_the_stacks(pytestconfig: pytest.Config) -> None:
    assert not pytestconfig.getini("faulthandler_timeout")
