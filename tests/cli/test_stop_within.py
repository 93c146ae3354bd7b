"""L46 in real processes: after SIGTERM, ``node --stop-within`` saves and exits in time, despite endless work."""

import os
import sqlite3
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import anyio
import pytest

from casty_trio import Actor, Behaviors, ClusteredActorSystem, job, resource
from tests.cli.test_http_and_workers import Node
from tests.helpers.long_cases import long_after
from tests.stores.postgres import postgres_server

LIMIT = 4

SLACK = 6
"""Further seconds for a busy machine. Without the option, the node would wait 100 s for its job."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the signals of Linux")


@job
async def export() -> None:
    print("the job runs", flush=True)
    await anyio.sleep_forever()


class Cart(Actor):
    @resource
    async def _row(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await anyio.Path(os.environ["FOLDER"], f"{self.ctx.id}.saved").touch()

    async def follow_prices(self) -> None:
        self.ctx.start_soon(anyio.sleep_forever)


async def start(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(Cart))
    system.serve(export)
    await system.proxy(Cart, str(os.getpid()), call_timeout=60).follow_prices()
    await system.job(export).start()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with ExitStack() as stack:
        yield Node(tmp_path, stack)


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        yield str(tmp_path / "db")
    else:
        with postgres_server() as server:
            yield server.get_uri()


def assert_saves_and_exits(node: Node, carts: int) -> None:
    node.process.terminate()
    assert node.process.wait(LIMIT + SLACK) == 0
    assert len(list(node.folder.glob("*.saved"))) == carts


CASES = [(store, loop, workers) for store in ("sqlite", "postgres") for loop in ("trio", "asyncio") for workers in (0, 2)]


@pytest.mark.parametrize(("store", "loop", "workers"), long_after(1, CASES), indirect=["store"])
def test_node_saves_and_exits_in_time(node: Node, store: str, loop: str, workers: int) -> None:
    options = [f"--workers={workers}"] if workers else []
    node.start(f"{__name__}:start", f"--store={store}", f"--loop={loop}", f"--stop-within={LIMIT}", *options)
    node.logged("the job runs", workers or 1)
    assert_saves_and_exits(node, workers or 1)


@pytest.mark.long
def test_node_does_not_wait_for_a_write_that_hangs(node: Node) -> None:
    node.start(f"{__name__}:start", f"--store={node.folder / 'db'}", CASTY_STOP_WITHIN=str(LIMIT))
    node.logged("the job runs")
    with closing(sqlite3.connect(node.folder / "db", timeout=30)) as database:
        database.execute("BEGIN IMMEDIATE")
        assert_saves_and_exits(node, 1)


class SlowStarter(Actor):
    @resource
    async def _connection(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await anyio.sleep_forever()

    async def on_start(self) -> None:
        print("the actor starts", flush=True)
        await anyio.sleep_forever()


async def start_slowly(system: ClusteredActorSystem) -> None:
    await system.start(SlowStarter)


@pytest.mark.long
def test_time_counts_from_the_signal_that_cancels_a_start(node: Node) -> None:
    (node.folder / "settings.toml").write_text(f"[actors]\ngrace = 60.0\n[shutdown]\nstop_within = {LIMIT}")
    node.start(f"{__name__}:start_slowly", "--port=0", f"--config={node.folder / 'settings.toml'}")
    node.logged("the actor starts")
    assert_saves_and_exits(node, 0)


left_open: list[object] = []


def start_writing(system: ClusteredActorSystem) -> None:
    file = Path(os.environ["FOLDER"], "lines").open("w")  # noqa: SIM115
    file.write("last line")
    left_open.extend([file, left_open])  # only the garbage collector closes it
    print("the line is written", flush=True)


def test_exit_flushes_open_files_however_little_time_is_left(node: Node) -> None:
    node.start(f"{__name__}:start_writing", "--port=0", "--stop-within=1")
    node.logged("the line is written")
    assert_saves_and_exits(node, 0)
    assert (node.folder / "lines").read_text() == "last line"


def report_limit(system: ClusteredActorSystem) -> None:
    settings = system._runtime.all_settings  # pyright: ignore[reportPrivateUsage] # the alternative is a timed test
    print(f"the limit is {settings.shutdown.stop_within}", flush=True)


@pytest.mark.long
def test_workers_leave_their_supervisor_time_to_exit(node: Node) -> None:
    node.start(f"{__name__}:report_limit", "--workers=1", f"--store={node.folder / 'db'}", "--stop-within=10")
    node.logged("the limit is")
    assert "the limit is 9.0" in node.log
    assert_saves_and_exits(node, 0)
