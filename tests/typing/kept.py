"""The type of a `kept` attribute."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, assert_type

from casty_trio import Actor, ClusterClient, Cron, Every, Passivation, kept


@dataclass
class Bucket:
    tokens: int = 0


class Limiter(Actor):
    bucket = kept(Bucket, save_every=timedelta(seconds=1))

    async def take(self) -> None:
        assert_type(self.bucket, Bucket)
        assert_type(self.ctx.now(), datetime)
        self.bucket = Bucket()


class Session(Actor):
    bucket = kept(Bucket, default=None, expire_after=60)

    async def close(self) -> None:
        assert_type(self.bucket, Bucket | None)
        self.bucket = None


class Scores(Actor):
    scores = kept(dict[str, int])

    async def read(self) -> None:
        assert_type(self.scores, dict[str, int])


class Auction(Actor):
    bid = kept(int)

    async def open(self) -> None:
        self.ctx.schedule_kept("close", timedelta(days=1), self._close, "over")
        assert_type(self.ctx.is_scheduled("close"), bool)
        self.ctx.schedule_kept("close", self.ctx.now(), self._close, reason="over")
        self.ctx.schedule_kept("close", Every(minutes=5), self._close, "over")
        self.ctx.schedule_kept("close", Cron("0 2 * * *"), self._close, "over")
        self.ctx.schedule_kept("close", 60, self._close, 1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        self.ctx.schedule_kept("close", 60, self._close)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
        self.ctx.schedule_kept("close", "soon", self._close, "")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

    async def _close(self, reason: str) -> None: ...


async def list_auctions(client: ClusterClient) -> None:
    async for found in client.find(Auction, prefix="acme/"):
        assert_type(found, tuple[str, Any])


assert_type(Passivation(idle=timedelta(minutes=1)).idle, float)
