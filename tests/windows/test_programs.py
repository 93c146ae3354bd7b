"""The programs of the README and the command line, in real processes."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.blocks import Block, blocks

ROOT = Path(__file__).parents[2]
CLUSTER = ["--system=shop", "--store=shop.db"]

PROGRAM = """
from casty_trio import Entity

class Customer(Entity[str]):
    async def move(self, city: str) -> str:
        self.state = city
        return city

def serve(system):
    system.serve(Customer)
    print("serving", flush=True)
"""


def python(folder: Path, *arguments: str, encoding: str = "locale") -> str:
    command = [sys.executable, *arguments]
    result = subprocess.run(command, cwd=folder, input="", capture_output=True, encoding=encoding, timeout=100)
    assert result.returncode == 0, result.stderr
    return result.stdout


def casty_trio(folder: Path, *arguments: str) -> str:
    return python(folder, "-m", "casty_trio", *arguments)


@pytest.mark.parametrize("block", [each for each in blocks(ROOT / "README.md") if not each.is_fragment], ids=str)
def test_program_of_the_readme_prints_its_output(block: Block, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(block.code, encoding="utf-8")
    assert python(tmp_path, "program.py") == block.output


def test_example_of_the_readme_prints_its_output(tmp_path: Path) -> None:
    example = ROOT / "examples" / "loyalty.py"
    assert python(tmp_path, str(example), encoding="utf-8") == example.with_suffix(".out").read_text(encoding="utf-8")


@pytest.fixture(scope="module", params=["trio", "asyncio"])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The folder in which two workers run."""
    folder = tmp_path_factory.mktemp("cluster")
    (folder / "shop.py").write_text(PROGRAM, encoding="utf-8")
    command = [sys.executable, "-m", "casty_trio", "node", "shop:serve", *CLUSTER]
    command += ["--workers=2", "--port=0", "--client-inspect", f"--loop={request.param}"]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as supervisor:
        assert supervisor.stdout is not None
        try:
            for _ in range(2):
                assert any("serving" in line for line in supervisor.stdout)
            yield folder
        finally:
            supervisor.kill()
            supervisor.communicate(timeout=60)  # the pipe ends when the workers have ended, too


def test_name_outside_the_code_page_is_stored_and_printed(cluster: Path) -> None:
    reply = casty_trio(cluster, "call", "Customer/ann", "move", '{"city": "Łódź🏙"}', *CLUSTER, "--timeout=30")
    assert json.loads(reply) == "Łódź🏙"
    assert r"\u0141" in casty_trio(cluster, "state", "show", "shop.db", "Customer/ann")


def test_top_shows_the_workers(cluster: Path) -> None:
    assert "shop: 2 members" in casty_trio(cluster, "top", *CLUSTER, "--timeout=30")
