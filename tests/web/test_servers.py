"""Real web servers: streams end when a server stops or reloads, and a scrape has all its workers."""

import re
import signal
import socket
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.web.server import PATIENCE, Server, web_server

pytestmark = pytest.mark.servers

# No server gives up on its responses before the test does.
GRANIAN = "granian --interface asgi"
GUNICORN = "gunicorn --no-control-socket --graceful-timeout 600 --timeout 600"
HYPERCORN = "hypercorn --graceful-timeout 600"
SERVERS = {
    "granian": f"{GRANIAN} --port {{port}}",
    "gunicorn": f"{GUNICORN} -k asgi -b 127.0.0.1:{{port}}",
    "gunicorn with uvicorn": f"{GUNICORN} -k uvicorn.workers.UvicornWorker -b 127.0.0.1:{{port}}",
    "hypercorn": f"{HYPERCORN} -b 127.0.0.1:{{port}}",
    "hypercorn on trio": f"{HYPERCORN} -k trio -b 127.0.0.1:{{port}}",
    "uvicorn": "uvicorn --workers 2 --timeout-worker-healthcheck 60 --port {port}",
}
ON_UNIX_SOCKETS = {
    "granian": f"{GRANIAN} --uds socket",
    "gunicorn": f"{GUNICORN} -k asgi -b unix:socket",
    "hypercorn": f"{HYPERCORN} -b unix:socket",
}
OLD_HAS_ENDED = "the system of version old has ended"


def accepts_connections(path: str) -> bool:
    """httpx does not close a Unix socket that it cannot connect."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0


@contextmanager
def open_stream(command: str, folder: Path) -> Generator[tuple[Server, httpx.Client, httpx.Response]]:
    """Start the old version of the app, and open a stream. Reading it raises if it is cut off, or does not end."""
    (folder / "version").write_text("old", encoding="utf-8")
    path = None if "{port}" in command else str(folder / "socket")
    transport = httpx.HTTPTransport(uds=path)
    with (
        web_server(f"{command} tests.web.streaming_app:app", folder) as server,
        httpx.Client(base_url=server.url, timeout=PATIENCE, transport=transport, headers={"Connection": "close"}) as http,
    ):
        if path is not None:
            server.wait_until(partial(accepts_connections, path), "the server does not listen")
        assert server.get(http, "/versions").json() == ["old"]
        with http.stream("GET", "/events") as stream:
            yield server, http, stream


@pytest.mark.parametrize(
    "command", [*SERVERS.values(), *ON_UNIX_SOCKETS.values()], ids=[*SERVERS, *(f"{each}, unix" for each in ON_UNIX_SOCKETS)]
)
def test_stream_ends_when_the_server_stops(tmp_path: Path, command: str) -> None:
    with open_stream(command, tmp_path) as (server, _, stream):
        server.process.terminate()
        stream.read()
        server.process.wait(PATIENCE)
    assert OLD_HAS_ENDED in server.log
    assert "Traceback" not in server.log


@pytest.mark.parametrize("name", ["granian", "gunicorn", "hypercorn", "uvicorn"])
def test_new_code_handles_all_entities_after_a_reload_with_an_open_stream(tmp_path: Path, name: str) -> None:
    with open_stream(SERVERS[name], tmp_path) as (server, http, stream):
        workers = 2 if name == "uvicorn" else 1
        server.wait_for("the worker is ready", workers)  # a worker that starts late would import the new version
        (tmp_path / "version").write_text("new", encoding="utf-8")
        server.process.send_signal(signal.SIGHUP)
        stream.read()
        server.wait_for(OLD_HAS_ENDED, workers)
        assert server.get(http, "/versions").json() == ["new"]


def test_stream_ends_when_its_worker_has_reached_its_limit_of_requests(tmp_path: Path) -> None:
    with open_stream("uvicorn --limit-max-requests 2 --port {port}", tmp_path) as (server, http, stream):
        http.get("/versions")
        stream.read()
        server.process.wait(PATIENCE)
    assert OLD_HAS_ENDED in server.log


@pytest.mark.parametrize("name", ["granian", "gunicorn", "hypercorn", "uvicorn"])
def test_scrape_has_all_workers_of_its_server_and_no_others(tmp_path: Path, name: str) -> None:
    """M5: so each node is counted once, although both servers belong to one cluster."""
    (tmp_path / "version").write_text("old", encoding="utf-8")
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "version").write_text("old", encoding="utf-8")
    start = partial(web_server, store=str(tmp_path / "store.db"), variables={"MEMBERS": "3"})
    with (
        start(f"{SERVERS[name]} --workers 2 tests.web.streaming_app:app", tmp_path) as server,
        start("uvicorn --port {port} tests.web.streaming_app:app", tmp_path / "other") as other,
        httpx.Client(timeout=PATIENCE, headers={"Connection": "close"}) as http,
    ):

        def scraped_nodes(target: Server) -> set[str]:
            return set(
                re.findall(r'(?m)^casty_asks_total.*node="(.+?)"', target.get(http, f"{target.url}/admin/metrics").text)
            )

        server.wait_for("the worker is ready", 2)
        server.wait_until(lambda: len(scraped_nodes(server)) == 2, "no scrape has both workers")
        workers, single = {node for _ in range(10) for node in scraped_nodes(server)}, scraped_nodes(other)
    assert (len(workers), len(single), workers & single) == (2, 1, set())
