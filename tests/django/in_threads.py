"""Scenarios in which the threads of a web server use a task concurrently."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from casty_trio.django._options import read_options
from casty_trio.django._task_jobs import job_of


def first_use() -> None:
    options = read_options(["default"], {})
    together = threading.Barrier(2, timeout=30)

    def name_together(path: str, alias: str) -> str:
        together.wait()
        return path

    with patch("casty_trio.django._task_jobs.type_name", name_together), ThreadPoolExecutor(2) as threads:
        first, second = threads.map(lambda _: job_of("shop.send", "default", options), range(2))
    assert first is second
