"""Tests of the crawler. Most replace the site by a function, so that their time can be virtual."""

import signal
import subprocess
import sys

import pytest
import trio
from trio.testing import MockClock

from examples.nurseries import crawler
from examples.nurseries.crawler import ATTEMPTS, MAX_PENDING, WORKERS, Download, Page, crawl

LINKS = "".join(f'<a href="/{number}">' for number in range(20))


def start_crawl(nursery: trio.Nursery, download: Download) -> trio.MemoryReceiveChannel[Page]:
    send_channel, receive_channel = trio.open_memory_channel[Page](0)
    nursery.start_soon(crawl, download, "/0", send_channel)
    return receive_channel


@pytest.mark.trio
async def test_workers_share_the_pages(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    starts: list[float] = []

    async def download(path: str) -> str:
        starts.append(trio.current_time())
        await trio.sleep(1)
        return LINKS

    paths = [page.path async for page in start_crawl(nursery, download)]
    assert len(paths) == len(set(paths)) == 20
    assert max(starts.count(start) for start in starts) == WORKERS


@pytest.mark.trio
@pytest.mark.parametrize(("hangs", "error"), [(ATTEMPTS - 1, None), (ATTEMPTS, "TooSlowError()")])
async def test_download_is_retried(nursery: trio.Nursery, autojump_clock: MockClock, hangs: int, error: str | None) -> None:
    delays = iter([3600] * hangs)

    async def download(path: str) -> str:
        await trio.sleep(next(delays, 0))
        return ""

    assert [page async for page in start_crawl(nursery, download)] == [Page("/0", error=error)]


@pytest.mark.trio
async def test_downloads_wait_for_a_slow_consumer(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    requested: list[str] = []

    async def download(path: str) -> str:
        requested.append(path)
        return LINKS

    await start_crawl(nursery, download).receive()
    await trio.sleep(60)
    assert len(requested) == 1 + MAX_PENDING


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot send SIGINT to a process")
def test_ctrl_c_ends_with_a_summary_and_no_traceback() -> None:
    command = [sys.executable, "-W", "error", crawler.__file__, "10000"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline().startswith("Gave up")  # so the crawl is under way
            process.send_signal(signal.SIGINT)
            output, errors = process.communicate(timeout=30)
        finally:
            process.kill()
    assert (process.returncode, errors) == (0, "")
    assert output.startswith("Interrupted\nFetched ")
