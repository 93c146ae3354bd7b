"""The call of a timer that waits at the limit of a reentrant method ends with its timer."""

import anyio
import pytest

from casty_trio import Actor, ActorSystem, OneForOneStrategy, reentrant
from casty_trio.testing import ActorFailures

pytestmark = pytest.mark.trio


class Orders(Actor):
    def __init__(self, cancelled: list[str]) -> None:
        self._cancelled = cancelled

    async def place(self, order: str, seconds: float = 0) -> None:
        self.ctx.schedule(order, seconds, self._cancel, order)

    async def pay(self, order: str) -> None:
        self.ctx.unschedule(order)

    async def fail(self) -> None:
        raise KeyError

    async def use(self, name: str) -> str:
        with pytest.raises(AttributeError) as raised:
            getattr(self.ctx, name)
        return str(raised.value)

    @reentrant(limit=1)
    async def _cancel(self, order: str) -> None:
        self._cancelled.append(order)
        await anyio.sleep(10)


@pytest.mark.parametrize(("change", "expected"), [("unschedule", "ac"), ("schedule", "acb"), ("restart", "a")])
async def test_waiting_call_ends_with_its_timer(
    autojump_clock: object, actor_failures: ActorFailures, change: str, expected: str
) -> None:
    actor_failures.allow(KeyError)
    cancelled: list[str] = []
    async with ActorSystem("shop") as system:
        orders = await system.start(Orders, cancelled, strategy=OneForOneStrategy())
        for order in "abc":
            await orders.place(order)
        await anyio.sleep(1)

        if change == "unschedule":
            await orders.pay("b")
        elif change == "schedule":
            await orders.place("b")
        else:
            system.tell(orders.fail)
        await anyio.sleep(60)
    assert "".join(cancelled) == expected


@pytest.mark.parametrize(("name", "cure"), [("entity", "ctx.cluster.entity("), ("publish", "ctx.system.pubsub.publish(")])
async def test_missing_member_of_the_context_names_the_right_call(name: str, cure: str) -> None:
    async with ActorSystem("shop") as system:
        assert cure in await (await system.start(Orders, [])).use(name)
