"""Apps under uvicorn: the cart of the documentation, the end of the server, and `--reload`."""

import signal
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import httpx
import pytest

from tests.docs.blocks import blocks
from tests.stores.postgres import new_database
from tests.web.server import PATIENCE, ROOT, STARTED, uvicorn

pytestmark = pytest.mark.long

PAGE = ROOT / "docs" / "how-to" / "web-server.md"
[CART] = [each.code for each in blocks(PAGE) if "FastAPI(" in each.code and not each.is_fragment]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with the cart of the documentation."""
    (tmp_path / "shop.py").write_text(CART, encoding="utf-8")
    return tmp_path


def data_of(lines: Iterator[str]) -> Iterator[str]:
    return (line.removeprefix("data: ") for line in lines if line.startswith("data: "))


@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_workers_that_start_concurrently_on_an_empty_store_share_a_durable_cart(folder: Path, store: str) -> None:
    location = new_database() if store == "postgres" else ""
    for before in (0, 20):
        with uvicorn("shop:app", folder, store=location, workers=4) as server:
            carts = [httpx.post(f"{server.url}/carts/ann?item=tea", timeout=PATIENCE).json() for _ in range(20)]
            server.stop()
        assert carts == [["tea"] * (before + count) for count in range(1, 21)]
        assert "Traceback" not in server.log


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
def test_open_stream_does_not_delay_the_end_of_the_server(tmp_path: Path, number: signal.Signals) -> None:
    with (
        uvicorn("examples.web_api.app:app", tmp_path) as server,
        httpx.stream("GET", f"{server.url}/carts/ann/events", timeout=PATIENCE) as stream,
    ):
        server.process.send_signal(number)
        stream.read()  # raises if the stream is cut off
        server.process.wait(PATIENCE)
    assert "Application shutdown complete" in server.log
    assert "ERROR" not in server.log


def test_reload_ends_open_streams_and_keeps_the_state(tmp_path: Path) -> None:
    program = tmp_path / "shop.py"
    program.write_text("from examples.web_api.app import app\n", encoding="utf-8")
    with uvicorn("shop:app", tmp_path, "--reload") as server, httpx.Client(base_url=server.url, timeout=PATIENCE) as http:
        http.post("/carts/ann/items/tea")
        with http.stream("GET", "/carts/ann/events") as stream:
            events = data_of(stream.iter_lines())
            assert list(islice(events, 1)) == ['{"items":{"tea":1}}']
            program.write_text("from examples.web_api.app import app  # changed\n", encoding="utf-8")
            assert list(events) == []
        server.wait_for(STARTED, 2)
        assert httpx.post(f"{server.url}/carts/ann/items/tea", timeout=PATIENCE).json() == {"tea": 2}
    assert "Traceback" not in server.log


def test_server_ends_after_its_system_has_failed(tmp_path: Path) -> None:
    with uvicorn("tests.web.failing_app:app", tmp_path) as server:
        httpx.post(f"{server.url}/failure", timeout=PATIENCE)
        assert server.process.wait(PATIENCE) != 0
    assert "RuntimeError: the disk is on fire" in server.log


def test_worker_whose_system_has_failed_is_replaced(tmp_path: Path) -> None:
    with uvicorn("tests.web.failing_app:app", tmp_path, workers=2) as server:
        httpx.post(f"{server.url}/failure", timeout=PATIENCE)
        server.wait_for(STARTED, 3)
