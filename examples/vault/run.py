"""Creates certificates, and starts a node and three clients. The certificate of the last client is from another authority.

After the first client, the node is killed and started again. It continues with the same boxes.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).parents[2]


def python(*arguments: object) -> str:
    """Run a module in its own process, and return its output."""
    command = [sys.executable, "-m", *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, timeout=30, check=True)
    return done.stdout


def cert(*arguments: object) -> None:
    """Run ``python -m casty_trio cert ...`` without its output."""
    python("casty_trio", "cert", *arguments)


def make_certificates(ours: Path, theirs: Path) -> None:
    for folder, name in ((ours, "alice"), (ours, "bob"), (theirs, "mallory")):
        if not (folder / "ca.pem").exists():
            cert("ca", "--out", folder)
        cert("client", name, "--cluster", "vault", "--ca", folder, "--out", folder)
    cert("node", "node-1", "--cluster", "vault", "--ca", ours, "--out", ours)
    (theirs / "ca.pem").write_bytes(
        (ours / "ca.pem").read_bytes()
    )  # mallory trusts our nodes, but they do not trust mallory


@contextmanager
def node(folder: Path) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run a node during the block. Yields its process and its port."""
    command = [sys.executable, "-m", "examples.vault.node", str(folder), "0"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None  # it is a pipe
            # After a crash, the node first logs that it waits for the end of its previous process.
            yield process, next(line.strip() for line in iter(process.stdout.readline, "") if not line.startswith("log:"))
        finally:
            process.kill()


def run(ours: Path, theirs: Path) -> None:
    def run_client(folder: Path, name: str, thing: str) -> None:
        output = python("examples.vault.client", folder, name, port, thing)
        print(output.replace(port, "25520"), end="")  # the port is another one in each run

    with node(ours) as (process, port):
        run_client(ours, "alice", "a ring")
    print("── The node is killed, and starts again ──")
    with node(ours) as (process, port):
        run_client(ours, "alice", "a letter")
        run_client(ours, "bob", "a key")
        run_client(theirs, "mallory", "a bug")
        process.terminate()
        print("── Node ──", process.communicate()[0], sep="\n", end="")
    assert process.returncode == 0, f"the node ended with {process.returncode}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        make_certificates(Path(folder, "ours"), Path(folder, "theirs"))
        run(Path(folder, "ours"), Path(folder, "theirs"))
