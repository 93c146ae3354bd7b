"""Starts a node in its own process, sends requests to the web API, and prints the replies."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import anyio
import httpx

from examples.web_api.app import app

ROOT = Path(__file__).parents[2]


async def send_requests() -> None:
    transport = httpx.ASGITransport(app)
    async with app.router.lifespan_context(app), httpx.AsyncClient(transport=transport, base_url="http://bank") as http:
        for method, path in (
            ("POST", "/accounts/ann/deposits?amount=100"),
            ("POST", "/accounts/ann/deposits?amount=20"),
            ("GET", "/accounts/ann"),
            ("GET", "/accounts/bob"),
            ("POST", f"/accounts/bob/deposits?amount={10**20}"),
        ):
            reply = await http.request(method, path)
            print(method, path, reply.status_code, reply.text)


def main(file: Path) -> None:
    command = [sys.executable, "-m", "examples.web_api.node", str(file)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None  # it is a pipe
            node.stdout.readline()
            os.environ["BANK_STORE"] = str(file)
            anyio.run(send_requests, backend=os.environ.get("CASTY_LOOP", "trio"))
        finally:
            node.terminate()
    assert node.returncode == 0, f"the node ended with {node.returncode}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder, "bank.db"))
