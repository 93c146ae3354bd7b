"""The Dockerfile, as far as it can be checked without Docker."""

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from random import Random

import pytest
from packaging.requirements import Requirement

from tests.cluster.membership.chaos.processes import reserve_ports
from tests.helpers.kubernetes import manifest

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "Dockerfile").read_text(encoding="utf-8").replace("\\\n", "")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
WHEEL = set(PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["only-include"])
COPIED = {
    name.rstrip("/") for line in re.findall(r"^COPY (?!--from)(.*) \S+$", DOCKERFILE, re.MULTILINE) for name in line.split()
}


def command_of(instruction: str) -> list[str]:
    [command] = re.findall(rf'^{instruction} .*?(\[".*\])$', DOCKERFILE, re.MULTILINE)
    return list(json.loads(command))


def test_image_gets_each_file_of_the_wheel() -> None:
    assert set() == WHEEL - COPIED


def test_docker_is_sent_each_file_that_the_image_copies() -> None:
    lines = (ROOT / ".dockerignore").read_text(encoding="utf-8").splitlines()
    assert {line[1:].rstrip("/") for line in lines if line.startswith("!")} == COPIED


def test_image_installs_tini_and_starts_the_node_below_it() -> None:
    """As process 1, the node would miss a SIGTERM during its imports."""
    assert command_of("ENTRYPOINT")[0] == "tini"
    assert re.search(r"apt-get install .* tini ", DOCKERFILE.rpartition("\nFROM ")[2])


def test_pod_replaces_the_stop_time_of_the_image_with_its_own() -> None:
    pod = manifest()["StatefulSet"]["spec"]["template"]["spec"]
    assert "CASTY_STOP_WITHIN=10 " in DOCKERFILE
    assert f"--stop-within={pod['terminationGracePeriodSeconds']}" in pod["containers"][0]["args"]


def test_node_is_not_process_1_of_its_pod() -> None:
    assert manifest()["StatefulSet"]["spec"]["template"]["spec"]["shareProcessNamespace"]


def test_health_check_bypasses_a_proxy() -> None:
    with reserve_ports(2, Random()) as (port, unused_port):
        variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        variables |= {"CASTY_HTTP": f"127.0.0.1:{port}", "http_proxy": f"http://127.0.0.1:{unused_port}"}
        command = [sys.executable, "-m", "casty_trio", "node", "tests.cli.program:spawn", "--system=shop", "--port=0"]
        with subprocess.Popen(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE, text=True) as node:
            try:
                assert node.stdout is not None
                assert any(" runs at " in line for line in node.stdout)
                subprocess.run([sys.executable, *command_of("HEALTHCHECK")[1:]], env=variables, timeout=30, check=True)
            finally:
                node.kill()


def test_image_gets_the_time_zones_that_debian_leaves_out() -> None:
    """Browsers report older names, such as Asia/Calcutta."""
    [tzdata] = [each for each in map(Requirement, PROJECT["project"]["dependencies"]) if each.name == "tzdata"]
    assert tzdata.marker is None


@pytest.mark.parametrize("version", ["0.27.2", "1.0.dev6"])
def test_extras_exclude_an_httpx_that_fails(version: str) -> None:
    """With truststore, 0.27 takes a standard `SSLContext` for a path. Version 1 has no `AsyncClient`."""
    extras = PROJECT["project"]["optional-dependencies"].values()
    requirements = [each for extra in extras for each in map(Requirement, extra) if each.name == "httpx"]
    assert {each.specifier.contains(version, prereleases=True) for each in requirements} == {False}
