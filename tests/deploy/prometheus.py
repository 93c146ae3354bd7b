"""A real Prometheus with the rules of deploy/alerts.yaml, whose durations are shortened."""

import json
import re
import subprocess
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

from tests.helpers.etcd import running

DEPLOY = Path(__file__).parents[2] / "deploy"

SHORTER = {r"for: \d+m": "for: 2s", r"\[20?m\]": "[3s]", r"_age_seconds > 30\b": "_age_seconds > 5"}
"""Patterns in the rules, and their replacements."""


def promtool(*arguments: object, text: str = "") -> None:
    """Run promtool with a string as its input. An error or a finding fails the test."""
    result = subprocess.run(["promtool", *map(str, arguments)], input=text, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


class Prometheus:
    def __init__(self, http: httpx.Client) -> None:
        self._http = http

    def get(self, path: str, **parameters: str) -> Any:
        response = self._http.get(f"/api/v1/{path}", params=parameters)
        assert response.is_success, f"{parameters}: {response.text}"
        return response.json()["data"]

    def query(self, expression: str) -> list[Any]:
        return list(self.get("query", query=expression)["result"])

    def alerts(self) -> list[Any]:
        """The alerts that are pending or firing."""
        return list(self.get("alerts")["alerts"])


@contextmanager
def prometheus_server(folder: Path, port: int, targets: Iterable[str]) -> Generator[Prometheus]:
    """Start Prometheus. It scrapes the targets every second."""
    rules = (DEPLOY / "alerts.yaml").read_text()
    for pattern, replacement in SHORTER.items():
        rules, replaced = re.subn(pattern, replacement, rules)
        assert replaced, f"the rules do not contain {pattern}"
    (folder / "alerts.yaml").write_text(rules)
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
        "rule_files": ["alerts.yaml"],
        "scrape_configs": [{"job_name": "shop", "static_configs": [{"targets": list(targets)}]}],
    }
    (folder / "prometheus.json").write_text(json.dumps(config))
    options = {"config.file": "prometheus.json", "storage.tsdb.path": "data", "web.listen-address": f"127.0.0.1:{port}"}
    with (
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=30, trust_env=False) as http,
        running("prometheus", folder, options, lambda: http.get("/-/ready").is_success),
    ):
        yield Prometheus(http)
