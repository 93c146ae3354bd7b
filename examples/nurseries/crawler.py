"""A crawler of a local site: a supervised pool, back-pressure, retries, and a clean Ctrl-C.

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

from casty_trio import ActorContext, ActorRef, ActorSystem, Backoff, Behavior, Behaviors, OneForOneStrategy
from casty_trio.errors import ActorFailedError

HOST = "127.0.0.1"
WORKERS = 3
MAX_PENDING = 2 * WORKERS  # pages that are requested, but not yet read by the consumer
ATTEMPTS = 3

Download = Callable[[str], Awaitable[str]]


@dataclass(frozen=True)
class Page:
    path: str
    links: tuple[str, ...] = ()
    error: str | None = None


@dataclass(frozen=True)
class Fetch:
    path: str
    reply_to: ActorRef[Page]


def fetcher(download: Download) -> Behavior[Fetch]:
    """A worker that catches nothing. If it fails, so does the ask, and the worker restarts after a pause."""

    async def receive(ctx: ActorContext[Fetch], message: Fetch) -> None:
        with trio.fail_after(10):
            html = await download(message.path)
        message.reply_to.tell(Page(message.path, tuple(re.findall(r'href="(/[^"]*)"', html))))

    return Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy(max_restarts=10, backoff=Backoff(0.05, 1)))


async def fetch(system: ActorSystem, pool: ActorRef[Fetch], path: str, attempt: int = 1) -> Page:
    try:
        return await system.ask(pool, Fetch, path, timeout=math.inf)  # the worker has the time limit
    except ActorFailedError as error:
        if attempt == ATTEMPTS:
            return Page(path, error=repr(error.__cause__))
    await trio.sleep(0.05 * 2**attempt)
    return await fetch(system, pool, path, attempt + 1)


async def crawl(download: Download, start: str, pages: trio.MemorySendChannel[Page]) -> None:
    """Send each page that can be reached from ``start``, and then close the channel."""
    seen = {start}
    pending = trio.CapacityLimiter(MAX_PENDING)

    async def visit(path: str) -> None:
        async with pending:
            page = await fetch(system, pool, path)
            await pages.send(page)  # inside the limiter, so a slow consumer slows the downloads
        for link in set(page.links) - seen:
            seen.add(link)
            nursery.start_soon(visit, link)

    # The nursery ends with the last visit. Then the actors stop, and then the channel closes.
    async with pages, ActorSystem("crawler") as system, trio.open_nursery() as nursery:
        pool = system.spawn(Behaviors.pool(fetcher(download), WORKERS), "fetchers")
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
    scope.cancel()  # reaches the handlers of the actors, as it reaches any other task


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
