"""The import example in real processes, one of which is killed.

`nox -s faults -- imports` runs the test with 2 000 documents.
"""

import json
import os
import shlex
import time
from bisect import bisect_left
from collections import Counter
from contextlib import AbstractContextManager, ExitStack
from itertools import accumulate
from pathlib import Path
from tempfile import mkdtemp
from typing import Any
from urllib.parse import quote

import httpx
import pytest

from examples.imports.fake import Call
from tests.stores.postgres import new_database, query
from tests.web.server import PATIENCE, Server, uvicorn, web_server

FAKE = "uvicorn examples.imports.fake:app --port {port} --no-access-log"
APP = "examples.imports.app:app"
DOCUMENTS = int(os.environ.get("CASTY_DOCUMENTS", "50"))
RATE = int(os.environ.get("API_RATE", "7"))  # so low that the workers reach it on a busy machine, too
TENANTS = ["acme", "globex", "initech", "umbrella", "hooli"]  # with three documents each, they want more than the queue has


def client_of(server: Server) -> httpx.Client:
    return httpx.Client(base_url=server.url, timeout=PATIENCE, trust_env=False)


def worker(folder: Path, store: str, variables: dict[str, str]) -> AbstractContextManager[Server]:
    command = "casty_trio node examples.imports.flows:serve --system imports --loop asyncio --port {port} --store "
    return web_server(command + shlex.quote(store), Path(mkdtemp(dir=folder)), store=store, variables=variables)


def follow_until(http: httpx.Client, import_id: str, **expected: object) -> Any:
    """Read the events of an import until one has these fields, and return it."""
    deadline = time.monotonic() + PATIENCE
    with http.stream("GET", f"/imports/{import_id}/events") as response:
        for line in response.iter_lines():  # also the heartbeats
            assert time.monotonic() < deadline, f"the import {import_id} makes no progress"
            if line.startswith("data:"):
                deadline = time.monotonic() + PATIENCE
                if expected.items() <= (progress := json.loads(line.removeprefix("data:"))).items():
                    return progress
    pytest.fail("the stream has ended")


def max_in_progress(calls: list[Call], prefix: str) -> int:
    """A document is in progress from its first download to its last request for a label."""
    calls = [call for call in calls if call.subject.startswith(prefix) and call.kind in ("download", "label", "refusal")]
    starts = {call.subject: call.time for call in reversed(calls)}
    ends = {call.subject: call.time for call in calls}
    changes = sorted([(start, 1) for start in starts.values()] + [(end, -1) for end in ends.values()])
    return max(accumulate(change for _, change in changes))


def max_requests(calls: list[Call], seconds: float) -> int:
    """The requests for labels in the busiest period of this length, including those that were refused."""
    times = [call.time for call in calls if call.kind in ("label", "refusal")]
    return max(bisect_left(times, start + seconds) - number for number, start in enumerate(times))


def test_wait_for_an_approval_survives_a_kill(tmp_path: Path) -> None:
    with uvicorn(APP, tmp_path) as old, client_of(old) as http:
        batch = quote(follow_until(http, http.post("/imports?tenant=acme", json=["a.txt"]).json(), status="done")["batch"])
        assert http.get(f"/batches/{batch}/summary").json() is None
        old.process.kill()
    with uvicorn(APP, tmp_path) as new, client_of(new) as http:
        http.post(f"/batches/{batch}/approval?approved=true").raise_for_status()
        deadline = time.monotonic() + PATIENCE
        while (summary := http.get(f"/batches/{batch}/summary").json()) is None:
            assert time.monotonic() < deadline
        assert summary == "Documents imported: 1. Email to the customer: sent."


def test_import_on_sqlite_survives_a_kill_and_is_retried_after_a_deploy(tmp_path: Path) -> None:
    with uvicorn(APP, tmp_path) as old, client_of(old) as http:
        first = http.post("/imports?tenant=acme", json=["a.odd", "b.txt"]).json()
        assert follow_until(http, first, status="failed")["failed"] == ["a.odd"]
        second = http.post("/imports?tenant=acme", json=["c.txt"]).json()
        old.process.kill()
    with uvicorn(APP, tmp_path, variables={"PARSER_FIXED": "1"}) as new, client_of(new) as http:
        follow_until(http, second, status="done")
        http.post(f"/imports/{first}/retry").raise_for_status()
        follow_until(http, first, status="done")
        found = http.get("/imports?tenant=acme").json()
        assert {import_id: progress["done"] for import_id, progress in found.items()} == {first: 2, second: 1}


@pytest.mark.timeout(120 + DOCUMENTS // 2)
def test_imports_on_postgresql_keep_their_limits_while_a_worker_is_killed(tmp_path: Path) -> None:
    store, names = new_database(), [f"{number}.txt" for number in range(DOCUMENTS // len(TENANTS))]
    variables = {"API_RATE": str(RATE)}
    with ExitStack() as stack:
        fake = stack.enter_context(web_server(FAKE, Path(mkdtemp(dir=tmp_path)), variables=variables))
        variables["SERVICES_URL"] = fake.url
        workers = [stack.enter_context(worker(tmp_path, store, variables)) for _ in range(2)]
        workers[0].wait_for("runs at")  # a client refuses a database that no node has ever used
        web = stack.enter_context(uvicorn(APP, tmp_path, store=store, variables=variables))
        workers[1].wait_for("runs at")
        fake.wait_for("Uvicorn running on")
        http = stack.enter_context(client_of(web))
        ids = [http.post(f"/imports?tenant={tenant}", json=names).raise_for_status().json() for tenant in TENANTS]

        def read_calls() -> list[Call]:
            return [Call(*call) for call in http.get(f"{fake.url}/calls").json()]

        follow_until(http, ids[0], done=len(names) // 3)
        busy = [call.agent for call in read_calls() if call.kind == "download"][-1]  # it has a document in progress
        victim, survivor = workers if busy == f"imports/{workers[0].process.pid}" else workers[::-1]
        victim.process.kill()
        assert query(store, "SELECT count(*) FROM documents")[0][0] < DOCUMENTS
        for import_id in ids:
            follow_until(http, import_id, status="done", done=len(names))
        calls = read_calls()
        assert "Traceback" not in survivor.log + web.log

        survivor.process.kill()
        assert http.post("/imports?tenant=acme", json=["late.txt"]).status_code == 202  # without any worker

    print(Counter(call.kind for call in calls), f"in {calls[-1].time - calls[0].time:.0f} s")
    print("requests in the busiest second:", max_requests(calls, 1))
    rows = query(store, "SELECT import_id, name FROM documents")
    assert sorted(rows) == sorted((import_id, name) for import_id in ids for name in names)
    assert max(max_in_progress(calls, f"{tenant}/") for tenant in TENANTS) == 3
    assert max_requests(calls, 1) <= RATE
