"""An operator restores a backup of SQLite, or corrects the permissions of its files."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import chdir, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import pytest

from casty_trio import ActorSystem
from casty_trio._cli.commands import main
from casty_trio.stores import SqliteStore
from tests.durable.engine.accounts import account, deposit

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs the permissions and signals of POSIX")

ROOT = Path(__file__).parents[2]
NOBODY = 65534
RESTORE = ["state", "copy", "backup.db", "restored.db"]

CRASH = """
import anyio, signal, sys
from casty_trio import ActorSystem
from tests.durable.engine.accounts import account, deposit

async def main():
    async with ActorSystem(store=sys.argv[1]) as system:
        await system.ask(system.spawn(account("ann")), deposit(100), timeout=30)
        signal.raise_signal(signal.SIGKILL)

anyio.run(main)
"""


async def deposit_one(path: str) -> int:
    async with ActorSystem(store=path) as system:
        return await system.ask(system.spawn(account("ann")), deposit(1), timeout=30)


@pytest.fixture(autouse=True)
def bank_with_backup() -> Iterator[None]:
    """Work in a folder with ``bank.db`` and ``backup.db``. The balance is 1 in both."""
    # Another user could not enter the parents of `tmp_path`.
    with TemporaryDirectory() as folder, chdir(folder):
        anyio.run(deposit_one, "bank.db")
        assert main(["state", "copy", "bank.db", "backup.db"]) == 0
        yield


@contextmanager
def ordinary_user() -> Generator[None]:
    """Act as an owner of the current folder who is not root, because root ignores permissions."""
    user = os.geteuid()
    if user == 0:
        for path in (Path(), *Path().rglob("*")):
            os.chown(path, NOBODY, -1)
        os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(user)


def test_backup_is_restored_after_a_crash_as_the_guide_describes() -> None:
    guide = (ROOT / "docs/how-to/manage-a-store.md").read_text(encoding="utf-8")
    assert f"`casty-trio {' '.join(RESTORE)}`" in guide
    crashed = subprocess.run([sys.executable, "-c", CRASH, Path("bank.db").resolve()], cwd=ROOT, check=False, timeout=60)
    assert crashed.returncode == -signal.SIGKILL
    assert Path("bank.db-wal").stat().st_size > 0

    assert main(RESTORE) == 0
    # The second way in the guide keeps the name of the store.
    Path("old").mkdir()
    for file in list(Path().glob("bank.db*")):
        shutil.move(file, "old")
    assert main(["state", "copy", "backup.db", "bank.db"]) == 0

    for path in ("restored.db", "bank.db"):
        assert anyio.run(deposit_one, path) == 2
        with closing(sqlite3.connect(path)) as connection:
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize("name", ["bank.db", "bank.db-wal", "bank.db-shm"])
def test_read_only_file_is_reported_as_read_only(name: str) -> None:
    Path(name).touch()
    Path(name).chmod(0o400)
    with ordinary_user(), pytest.raises(PermissionError, match=f"{name} is read-only"):
        SqliteStore("bank.db").migrate()


def test_read_only_file_works_when_its_mode_is_corrected() -> None:
    Path("bank.db").chmod(0o400)
    with ordinary_user():
        with suppress(OSError):
            SqliteStore("bank.db").migrate()
        Path("bank.db").chmod(0o600)
        SqliteStore("bank.db").migrate()


def test_error_for_a_backup_in_a_read_only_folder_says_to_copy_it(capsys: pytest.CaptureFixture[str]) -> None:
    Path("volume").mkdir()
    shutil.move("backup.db", "volume")
    Path("volume").chmod(0o500)
    with ordinary_user():
        assert main(["state", "copy", "volume/backup.db", "restored.db"]) == 1
    error = capsys.readouterr().err
    assert "volume/backup.db is in a read-only folder" in error
    assert "copy it to a writable folder" in error


def test_read_only_backup_in_a_writable_folder_is_restored() -> None:
    Path("backup.db").chmod(0o400)
    with ordinary_user():
        assert main(RESTORE) == 0
    assert anyio.run(deposit_one, "restored.db") == 2
