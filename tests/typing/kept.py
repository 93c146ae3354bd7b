"""The type of a `kept` attribute."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import assert_type

from casty_trio import Actor, Passivation, kept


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


assert_type(Passivation(idle=timedelta(minutes=1)).idle, float)
