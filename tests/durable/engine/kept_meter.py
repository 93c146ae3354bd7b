"""The actors of `test_kept_processes`, for ``python -m casty_trio node``."""

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Passivation, kept

SAVE_EVERY = 2.0


class Meter(Actor):
    used = kept(int, save_every=SAVE_EVERY)

    async def add(self, amount: int) -> int:
        self.used += amount
        return self.used


class Session(Actor):
    user = kept(str, default=None, expire_after=2)

    async def log_in(self, user: str) -> None:
        self.user = user
        await self.ctx.save()


def spawn(node: ClusteredActorSystem) -> None:
    node.spawn(Behaviors.sharded(Meter))
    node.spawn(Behaviors.sharded(Session, passivation=Passivation(idle=0.2)))
