"""A crawler of a local site: a pool of actors, back-pressure, retries, and a clean Ctrl-C.

python examples/nurseries/crawler.py        # a site of 6 pages
python examples/nurseries/crawler.py 10000  # enough to try Ctrl-C
"""

import logging
import math
import re
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from casty_trio import Actor, ActorSystem, Behaviors
from casty_trio.errors import ActorFailedError

HOST = "127.0.0.1"
WORKERS = 3
MAX_PENDING = 2 * WORKERS  # pages that are requested, but not yet read by the consumer
ATTEMPTS = 3
DOWNLOAD_TIMEOUT = 10.0

Download = Callable[[str], Awaitable[str]]


@dataclass(frozen=True)
class Page:
    path: str
    links: tuple[str, ...] = ()
    error: str | None = None


class Fetcher(Actor):
    """Downloads one page at a time.

    An exception in `fetch` ends only that call, and the caller gets an `ActorFailedError`. A fetcher has no state that
    the exception could damage, so it needs no strategy that restarts it.
    """

    def __init__(self, download: Download) -> None:
        self._download = download

    async def fetch(self, path: str) -> Page:
        with trio.fail_after(DOWNLOAD_TIMEOUT):
            html = await self._download(path)
        return Page(path, tuple(re.findall(r'href="(/[^"]*)"', html)))


async def fetch_with_retries(fetchers: Fetcher, path: str, attempt: int = 1) -> Page:
    """Return the page, or a `Page` with the error of the last attempt."""
    try:
        return await fetchers.fetch(path)
    except ActorFailedError as error:
        if attempt == ATTEMPTS:
            return Page(path, error=repr(error.__cause__))
    # The caller waits here, and not the fetcher, so the fetcher can download other pages meanwhile.
    await trio.sleep(0.05 * 2**attempt)
    return await fetch_with_retries(fetchers, path, attempt + 1)


async def crawl(download: Download, start: str, pages: trio.MemorySendChannel[Page]) -> None:
    """Send each page that can be reached from ``start``, and then close the channel."""
    seen = {start}
    pending = trio.CapacityLimiter(MAX_PENDING)

    async def visit(path: str) -> None:
        async with pending:
            page = await fetch_with_retries(fetchers, path)
            # The page is sent inside the limiter, so a slow consumer slows the downloads.
            await pages.send(page)
        for link in set(page.links) - seen:
            seen.add(link)
            nursery.start_soon(visit, link)

    # The nursery ends with the last visit. Then the actors stop, and then the channel closes.
    async with pages, ActorSystem("crawler") as system, trio.open_nursery() as nursery:
        pool = system.spawn(Behaviors.pool(Behaviors.of(Fetcher, download), WORKERS), "fetchers")
        # Each call of this proxy goes to an idle fetcher. Each download has a time limit, so the calls need none.
        fetchers = system.proxy(Fetcher, pool, call_timeout=math.inf)
        nursery.start_soon(visit, start)


async def read_all(stream: trio.SocketStream) -> str:
    return b"".join([chunk async for chunk in stream]).decode()


async def http_get(port: int, path: str) -> str:
    """Just enough HTTP for `serve_site`. For a real site, use a library such as httpx."""
    async with await trio.open_tcp_stream(HOST, port) as stream:
        await stream.send_all(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        await stream.send_eof()
        head, _, body = (await read_all(stream)).partition("\r\n\r\n")
    if head != "HTTP/1.0 200 OK":
        raise ConnectionError(head)
    return body


async def serve_site(size: int, *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED) -> None:
    """Serve a tree of pages, and report the port. Page 2 fails once, and page 5 always."""
    failures = {2: 1, 5: math.inf}

    def respond(number: int) -> str:
        if failures.get(number):
            failures[number] -= 1
            return "HTTP/1.0 503 Service Unavailable\r\n\r\n"
        links = (f'<a href="/{link}">{link}</a>' for link in (1, 2 * number, 2 * number + 1) if link <= size)
        return "HTTP/1.0 200 OK\r\n\r\n" + "".join(links)

    async def handle(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            if request := re.match(r"GET /(\d+) ", await read_all(stream)):
                await trio.sleep(0.02)
                await stream.send_all(respond(int(request[1])).encode())

    listeners = await trio.open_tcp_listeners(0, host=HOST)
    task_status.started(listeners[0].socket.getsockname()[1])
    await trio.serve_listeners(handle, listeners)


async def cancel_on_ctrl_c(scope: trio.CancelScope, *, task_status: trio.TaskStatus[None]) -> None:
    with trio.open_signal_receiver(signal.SIGINT) as signals:
        task_status.started()
        await anext(signals)
    print("Interrupted")
    # The cancellation reaches the running methods of the actors, as it reaches any other task.
    scope.cancel()


async def main(size: int) -> None:
    fetched = 0
    send_channel, receive_channel = trio.open_memory_channel[Page](0)
    async with receive_channel, trio.open_nursery() as nursery:
        await nursery.start(cancel_on_ctrl_c, nursery.cancel_scope)
        port = await nursery.start(serve_site, size)
        nursery.start_soon(crawl, partial(http_get, port), "/1", send_channel)
        async for page in receive_channel:
            if page.error:
                print(f"Gave up on {page.path}: {page.error}", flush=True)
            else:
                fetched += 1
        nursery.cancel_scope.cancel()
    print(f"Fetched {fetched} pages")


if __name__ == "__main__":
    logging.getLogger("casty_trio").setLevel("CRITICAL")  # otherwise it logs the intended failures
    trio.run(main, int(sys.argv[1]) if len(sys.argv) > 1 else 6)
