"""The parts that the members contribute to the reply to an `Inspector`."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

import anyio
import msgspec

from casty_trio._actors.metrics.reports import NodeReport
from casty_trio._base.interfaces.member import Member
from casty_trio._monitoring.requests import Request


class Parts[T](NamedTuple):
    """The replies of the members to one request, and the node ids of those that have not replied in time."""

    of: dict[Member, T]
    silent: tuple[str, ...]


class MemberPart(msgspec.Struct, frozen=True):
    """One node's reply about the cluster: its metrics and shards, whether it leaves, broken links and lost members."""

    report: NodeReport
    shards: dict[str, tuple[int, ...]]
    is_leaving: bool
    broken_links: tuple[tuple[str, str], ...]
    lost: dict[str, float] = {}


class Gather(Protocol):
    """Sends a request to all members concurrently, and collects their replies of the type ``part``."""

    async def __call__[T](self, request: Request, part: type[T]) -> Parts[T]: ...


async def both[T, U](first: Callable[[], Awaitable[T]], second: Callable[[], Awaitable[U]]) -> tuple[T, U]:
    """Await two calls concurrently."""
    firsts = list[T]()
    seconds = list[U]()

    async def run_second() -> None:
        seconds.append(await second())

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run_second)
        firsts.append(await first())
    return firsts[0], seconds[0]
