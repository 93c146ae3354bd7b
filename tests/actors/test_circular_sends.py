"""L5: handlers that wait for room in each other's mailboxes get an error, but only in a true deadlock."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, Mailbox, MailboxReceiveChannel
from casty_trio.errors import CircularAskError

pytestmark = pytest.mark.anyio

LINKS = 30


@dataclass
class Crawl:
    """The crawler sends all links to the fetcher, which sends each page back. Both mailboxes are small."""

    pages: list[int] = field(default_factory=list[int])
    errors: list[str] = field(default_factory=list[str])

    async def send(self, ref: ActorRef[Any], message: object) -> None:
        try:
            await ref.send(message)
        except CircularAskError as error:
            self.errors.append(str(error))

    async def fetch(self, ctx: ActorContext[int], link: int) -> None:
        await self.send(self.crawler, link)

    async def fetch_all(self, ctx: ActorContext[int], mailbox: MailboxReceiveChannel[int]) -> None:
        async for link in mailbox:
            await self.fetch(ctx, link)

    async def send_links(self) -> None:
        for link in range(LINKS):
            await self.send(self.fetcher, link)

    async def run(self, fetcher: Behavior[int], start: Callable[[ActorContext[Any]], Awaitable[None] | None]) -> None:
        def crawl(ctx: ActorContext[Any], page: int | None) -> Awaitable[None] | None:
            if page is None:
                return start(ctx)
            self.pages.append(page)
            return None

        with anyio.fail_after(1_000):  # a deadline around the system is not a timeout of a send
            async with ActorSystem() as system:
                self.fetcher = system.spawn(fetcher, "fetcher", mailbox=Mailbox(3))
                self.crawler = system.spawn(Behaviors.receive(crawl), "crawler", mailbox=Mailbox(3))
                self.crawler.tell(None)
                await anyio.sleep(200)


@pytest.mark.parametrize("kind", ["handler", "task", "pool"])
async def test_send_that_closes_a_circle_raises(autojump_clock: MockClock, kind: str) -> None:
    crawl = Crawl()
    handler = Behaviors.receive(crawl.fetch)
    fetchers = {"handler": handler, "task": Behaviors.task(crawl.fetch_all), "pool": Behaviors.pool(handler, 3)}
    await crawl.run(fetchers[kind], lambda _: crawl.send_links())
    assert len(crawl.pages) + len(crawl.errors) == LINKS
    assert all(word in crawl.errors[0] for word in ("sends in a circle", "/crawler", "/fetcher", "ctx.start_soon"))


async def test_background_task_closes_no_circle(autojump_clock: MockClock) -> None:
    crawl = Crawl()
    await crawl.run(Behaviors.receive(crawl.fetch), lambda ctx: ctx.start_soon(crawl.send_links))
    assert (crawl.pages, crawl.errors) == (list(range(LINKS)), [])


async def test_send_with_a_timeout_closes_no_circle(autojump_clock: MockClock) -> None:
    crawl = Crawl()

    async def send_for_a_while(ctx: ActorContext[Any]) -> None:
        with anyio.move_on_after(1):
            await crawl.send_links()

    await crawl.run(Behaviors.receive(crawl.fetch), send_for_a_while)
    assert crawl.pages
    assert crawl.errors == []


async def test_pool_with_a_worker_that_is_not_blocked_closes_no_circle(autojump_clock: MockClock) -> None:
    crawl = Crawl()

    async def fetch_some(ctx: ActorContext[int], link: int) -> None:
        await (crawl.fetch(ctx, link) if link < 4 else anyio.sleep(1))

    await crawl.run(Behaviors.pool(Behaviors.receive(fetch_some), 2), lambda _: crawl.send_links())
    assert (sorted(crawl.pages), crawl.errors) == ([0, 1, 2, 3], [])


async def test_task_with_another_receiver_closes_no_circle(autojump_clock: MockClock) -> None:
    crawl = Crawl()

    async def skip(mailbox: MailboxReceiveChannel[int]) -> None:
        async for _ in mailbox:
            await anyio.sleep(1)

    async def fetch_some(ctx: ActorContext[int], mailbox: MailboxReceiveChannel[int]) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(skip, mailbox)
            await crawl.fetch_all(ctx, mailbox)

    await crawl.run(Behaviors.task(fetch_some), lambda _: crawl.send_links())
    assert crawl.pages
    assert crawl.errors == []


@pytest.mark.parametrize("delay", [0, 1], ids=["the send is last", "the ask is last"])
async def test_circle_of_a_send_and_an_ask_fails_the_ask(autojump_clock: MockClock, delay: float) -> None:
    crawl = Crawl()

    async def flood(ctx: ActorContext[int], link: object) -> None:
        await anyio.sleep(0.5)
        for page in range(5 if link == 0 else 0):
            await crawl.send(crawl.crawler, page)

    async def ask(ctx: ActorContext[Any]) -> None:
        crawl.fetcher.tell(0)
        await anyio.sleep(delay)
        with pytest.raises(CircularAskError):
            await ctx.ask(crawl.fetcher, lambda _: 1)

    await crawl.run(Behaviors.receive(flood), ask)
    assert (crawl.pages, crawl.errors) == (list(range(5)), [])


async def test_ask_whose_reply_ref_was_passed_on_closes_no_circle_of_sends(autojump_clock: MockClock) -> None:
    crawl = Crawl()

    async def delegate(ctx: ActorContext[Any], reply_to: ActorRef[int]) -> None:
        async def reply() -> None:
            await anyio.sleep(1)
            reply_to.tell(7)

        ctx.start_soon(reply)
        for page in range(5):
            await crawl.send(crawl.crawler, page)

    async def ask(ctx: ActorContext[Any]) -> None:
        fetcher: ActorRef[Any] = crawl.fetcher
        crawl.pages.append(await ctx.ask(fetcher, lambda reply_to: reply_to))

    fetcher: Behavior[Any] = Behaviors.receive(delegate)
    await crawl.run(fetcher, ask)
    assert (crawl.pages, crawl.errors) == ([7, *range(5)], [])
