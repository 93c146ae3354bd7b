"""An Azure table service for the tests: Azurite, which is installed with npm."""

import shutil
import subprocess
from collections.abc import Generator
from contextlib import contextmanager

import pytest

from tests.helpers.shared_resources import reserve_port

__all__ = ["azure_tables", "connection_string_of"]

KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
"""The key of Azurite's only account, which its documentation names."""


def connection_string_of(port: int) -> str:
    """Return the connection string of a table service on this machine."""
    account = f"AccountName=devstoreaccount1;AccountKey={KEY}"
    return f"DefaultEndpointsProtocol=http;{account};TableEndpoint=http://127.0.0.1:{port}/devstoreaccount1;"


@contextmanager
def azure_tables(port: int | None = None) -> Generator[str]:
    """Start a table service, and yield its connection string. Skips the test if Azurite is not installed."""
    program = shutil.which("azurite-table")
    if program is None:
        pytest.skip("azurite-table is missing: npm install --global azurite@3.38.0")
    port = port or reserve_port()
    options = ["--tablePort", str(port), "--inMemoryPersistence", "--skipApiVersionCheck", "--silent", "--disableTelemetry"]
    with subprocess.Popen([program, *options], stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        try:
            while b"successfully listens" not in server.stdout.readline():
                assert server.poll() is None, "Azurite has ended"
            yield connection_string_of(port)
        finally:
            server.kill()
