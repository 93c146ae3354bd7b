"""The command ``node`` hosts an `Actor` class, and serves the entities, workflows and jobs of a module."""

import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import anyio
import pytest

from casty_trio import ClusterClient
from casty_trio._cli.commands import main
from tests.cli import mail
from tests.cli.program import Room
from tests.helpers.real_processes import until

ROOT = Path(__file__).parents[2]


@asynccontextmanager
async def running_node(folder: Path, *arguments: str) -> AsyncGenerator[Path]:
    """Run the command in a folder, and yield its log. The node has to end without an error."""
    command = [sys.executable, "-m", "casty_trio", "node", *arguments, "--system=app", "--store=app.db"]
    log = folder / "log"
    with log.open("wb") as file:
        options = {"PYTHONPATH": str(ROOT)}
        async with await anyio.open_process(command, cwd=folder, stdout=file, stderr=file, env=options) as process:
            try:
                yield log
                process.terminate()
                assert await process.wait() == 0
            finally:
                with suppress(ProcessLookupError):
                    process.kill()


@pytest.mark.skipif(sys.platform == "win32", reason="it needs SIGTERM")
@pytest.mark.parametrize(("option", "nodes"), [("--loop=trio", 1), ("--workers=2", 2), ("--reload", 1)])
async def test_node_hosts_an_actor_class_and_serves_a_module(option: str, nodes: int, tmp_path: Path) -> None:
    async with running_node(tmp_path, "tests.cli.program:Room", "tests.cli.mail", option) as log:
        await until(lambda: log.read_text().count("serves Inbox, Campaign, send from tests.cli.mail") == nodes)
        async with ClusterClient(system_name="app", store=str(tmp_path / "app.db")) as client:
            assert await client.proxy(Room, "lobby").name() == "lobby"
            assert await client.entity(mail.Inbox, "ann").add("hello") == 1
            await client.workflow(mail.Campaign, "june").start("ann")
            assert await client.workflow(mail.Campaign, "june").result() == "sent to ann"


@pytest.mark.skipif(sys.platform == "win32", reason="it needs SIGTERM")
async def test_log_says_where_the_work_of_a_slow_start_function_belongs(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text("import time\ndef start(system):\n    time.sleep(2)\n")
    async with running_node(tmp_path, "worker:start") as log:
        await until(lambda: "load models and caches at the top level of its module" in log.read_text())


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["tests.cli.program:RoomWithDatabase"], "a function that takes the system, and passes them to system.spawn("),
        (["tests.cli.mail"], "tests.cli.mail:Inbox stores its state: add --store"),
        (["--client-inspect", "tests.cli.mail"], "write a module before --client-... options"),
        (
            ["tests.cli.mail", "--store=:memory:", "--client-operate=yes"],
            "the name of a client, not yes",
        ),
        (
            ["tests.cli.mail", "--store=:memory:", "--client-operate=all"],
            "no client has the name all: write true",
        ),
        (["wraps_a_function"], "wraps_a_function:shorten stores its state"),
        (["json", "--store=:memory:"], "json defines no entity, workflow or job"),
        (["only_imports", "--store=:memory:"], "only_imports defines no entity, workflow or job"),
        (["imports_a_wrapped_job"], "imports_a_wrapped_job defines no entity, workflow or job"),
        (["with_arguments", "--store=:memory:"], "with_arguments:Campaign needs arguments: name a function"),
    ],
)
def test_node_refuses_what_it_could_not_run(
    arguments: list[str], reason: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "only_imports.py").write_text("from tests.cli.mail import send")
    (tmp_path / "wraps_a_function.py").write_text("import casty_trio, textwrap\nshorten = casty_trio.job(textwrap.dedent)")
    (tmp_path / "wrapped_job.py").write_text("import casty_trio\ndef _send() -> None: ...\nsend = casty_trio.job(_send)")
    (tmp_path / "imports_a_wrapped_job.py").write_text("from wrapped_job import send")
    subclass = "from tests.cli import mail\nclass Campaign(mail.Campaign):\n    def __init__(self, server): ..."
    (tmp_path / "with_arguments.py").write_text(subclass)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    assert main(["node", "--system=app", *arguments]) == 1
    assert reason in capsys.readouterr().err


def test_node_ends_with_the_error_of_serve_and_without_a_traceback(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    code = "from casty_trio import Entity\nclass Cart(Entity):\n    async def add(self) -> None: ..."
    (tmp_path / "without_a_state.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    assert main(["node", "--system=app", "--store=app.db", "without_a_state:Cart"]) == 1
    assert "class of its state" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.skipif(sys.platform == "win32", reason="it needs SIGTERM")
async def test_node_names_the_missing_role_of_a_job_and_does_not_claim_to_serve_it(tmp_path: Path) -> None:
    jobs = "@job(role='cpu')\ndef resize(): ...\n@job(role='gpu')\ndef transcode(): ..."
    entities = (
        "class Album(Entity[int], role='cpu'):\n    async def add(self) -> None: ...\nclass Film(Album, role='gpu'): ..."
    )
    (tmp_path / "media.py").write_text(f"from casty_trio import Entity, job\n{jobs}\n{entities}")
    async with running_node(tmp_path, "media", "--role=cpu") as log:
        await until(lambda: "from media" in log.read_text())
    assert "serves resize, Album from media" in log.read_text()
    assert "transcode runs only on nodes with the role 'gpu'" in log.read_text()
