"""The public names of `casty_trio`."""

import inspect
import subprocess
import sys
import types

import pytest

import casty_trio


def test_every_public_name_is_exported_explicitly() -> None:
    """With ``X as X``, so that no name becomes public by accident."""
    source = inspect.getsource(casty_trio)
    values = {name: value for name, value in inspect.getmembers(casty_trio) if not name.startswith("_")}
    public = {name for name, value in values.items() if not isinstance(value, types.ModuleType)}
    assert {name for name in public if f"{name} as {name}" not in source} == set()
    assert "ShardingService" not in public


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        "import sys, casty_trio; assert not {'casty_trio.client', 'casty_trio.discovery'} & sys.modules.keys()",
        "import casty_trio; casty_trio.discovery.Dns, casty_trio.leases.EtcdLease, casty_trio.ClusterClient",
        "from casty_trio import *; ActorSystem, ClusterClient, discovery",
    ],
    ids=["not before", "as attributes", "with a star"],
)
def test_client_and_discovery_are_imported_when_they_are_used(program: str) -> None:
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
