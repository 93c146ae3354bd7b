"""``ctx.is_scheduled`` of an `Actor` and of an `Entity`."""

import anyio
import pytest

from casty_trio import Actor, Behaviors, Entity, Every, OneForOneStrategy, Passivation, kept, reentrant
from casty_trio.errors import ActorFailedError, UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, TestSystem

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

NAMES = ["plain", "once", "recurring", "never"]
HOUR = 3600


class Digest(Actor):
    count = kept(int)

    def __init__(self, seen: list[list[str]]) -> None:
        self._seen = seen

    async def on_start(self) -> None:
        self.at_start = await self.timers()

    async def arm(self) -> None:
        self.ctx.schedule("plain", HOUR, self.note)
        self.ctx.schedule_kept("once", 2 * HOUR, self.note)
        self.ctx.schedule_kept("recurring", Every(hours=3), self.note)

    async def arm_many(self, count: int) -> None:
        for number in range(count):
            self.ctx.schedule_kept(str(number), HOUR, self.note)

    async def cancel(self, name: str) -> None:
        self.ctx.unschedule(name)

    async def delete(self) -> list[str]:
        self.ctx.delete()
        return await self.timers()

    async def timers(self) -> list[str]:
        return [name for name in NAMES if self.ctx.is_scheduled(name)]

    async def timers_at_start(self) -> list[str]:
        return self.at_start

    async def note(self) -> None:
        self._seen.append(await self.timers())

    async def cancel_and_fail(self) -> None:
        await self.ctx.save()
        self.ctx.unschedule("once")
        raise KeyError


class Report(Entity[int]):
    def __init__(self, seen: list[list[str]]) -> None:
        self._seen = seen

    async def arm(self) -> list[str]:
        self.ctx.schedule("once", 2 * HOUR, self.note)
        self.ctx.schedule("recurring", Every(hours=3), self.note)
        return await self.timers()

    async def arm_many(self, count: int) -> None:
        for number in range(count):
            self.ctx.schedule(str(number), HOUR, self.note)

    async def cancel(self, name: str) -> list[str]:
        self.ctx.unschedule(name)
        return await self.timers()

    async def delete(self) -> list[str]:
        self.ctx.delete()
        return await self.timers()

    async def timers(self) -> list[str]:
        return [name for name in NAMES if self.ctx.is_scheduled(name)]

    async def note(self) -> None:
        self._seen.append(await self.timers())


@pytest.fixture
def seen() -> list[list[str]]:
    """The timers that were set during each call of ``note``."""
    return []


def start_digest(system: TestSystem, seen: list[list[str]]) -> Digest:
    behavior = Behaviors.supervise(Behaviors.of(Digest, seen), OneForOneStrategy())
    system.spawn(Behaviors.sharded(behavior, passivation=Passivation(idle=10 * HOUR)))
    return system.proxy(Digest, "ann")


@pytest.fixture(params=["actor", "entity"])
async def owner(entity_system: TestSystem, seen: list[list[str]], request: pytest.FixtureRequest) -> Digest | Report:
    if request.param == "actor":
        return start_digest(entity_system, seen)
    entity_system.serve(Report, seen)
    return entity_system.entity(Report, "ann")


async def test_timer_is_scheduled_until_its_last_call_starts(entity_system: TestSystem, seen: list[list[str]]) -> None:
    digest = start_digest(entity_system, seen)
    assert await digest.timers() == []
    await digest.arm()
    assert await digest.timers() == ["plain", "once", "recurring"]
    await entity_system.advance(3 * HOUR + 5)
    assert seen == [["once", "recurring"], ["recurring"], ["recurring"]]


async def test_next_instance_finds_the_stored_timers(
    entity_system: TestSystem, owner: Digest | Report, seen: list[list[str]]
) -> None:
    """D19."""
    await owner.arm()
    await entity_system.restart_entities()
    assert await owner.timers() == ["once", "recurring"]
    await entity_system.advance(3 * HOUR)
    assert seen == [["recurring"], ["recurring"]]


async def test_cancelled_and_deleted_timers_are_not_scheduled(entity_system: TestSystem, owner: Digest | Report) -> None:
    await owner.arm()
    await entity_system.restart_entities()
    await owner.cancel("recurring")
    assert await owner.timers() == ["once"]
    assert await owner.delete() == []
    assert await owner.timers() == []


async def test_entity_sees_its_changes_before_their_commit(entity_system: TestSystem, seen: list[list[str]]) -> None:
    entity_system.serve(Report, seen)
    report = entity_system.entity(Report, "ann")
    assert await report.arm() == ["once", "recurring"]
    assert await report.cancel("recurring") == ["once"]


async def test_restarted_object_starts_with_the_timers_of_its_last_save(
    entity_system: TestSystem, seen: list[list[str]], actor_failures: ActorFailures
) -> None:
    """D19."""
    actor_failures.allow(KeyError)
    digest = start_digest(entity_system, seen)
    await digest.arm()
    with pytest.raises(ActorFailedError):
        await digest.cancel_and_fail()
    assert await digest.timers_at_start() == ["once", "recurring"]


async def test_timer_whose_call_waits_at_a_limit_is_scheduled(entity_system: TestSystem) -> None:
    class Orders(Actor):
        async def place(self, order: str) -> None:
            self.ctx.schedule(order, 0, self._ship)

        async def waiting(self) -> list[str]:
            return [order for order in "abc" if self.ctx.is_scheduled(order)]

        @reentrant(limit=1)
        async def _ship(self) -> None:
            await anyio.sleep(10)

    orders = await entity_system.start(Orders)
    for order in "abc":
        await orders.place(order)
    await anyio.sleep(11)
    assert await orders.waiting() == ["c"]


async def test_backlog_of_tells_hides_no_due_timer(seen: list[list[str]]) -> None:
    class Inbox(Entity[int]):
        async def fill(self) -> None:
            self.ctx.schedule("once", 2 * HOUR, self.note)
            for _ in range(120):
                self.ctx.tell(self.note)

        async def note(self) -> None:
            await may_read.wait()
            seen.append([name for name in NAMES if self.ctx.is_scheduled(name)])

    may_read = anyio.Event()
    store = MemoryStore()
    with anyio.CancelScope() as crash:
        async with TestSystem(store=store) as system:
            system.serve(Inbox)
            await system.entity(Inbox, "ann").fill()
            crash.cancel()

    await anyio.sleep(3 * HOUR)
    may_read.set()
    async with TestSystem(store=store) as system:
        system.serve(Inbox)
        await anyio.sleep(60)
    assert seen == [["once"]] * 120 + [[]]


async def test_other_timers_hide_no_timer(entity_system: TestSystem, owner: Digest | Report) -> None:
    """D19."""
    await owner.arm_many(120)
    await owner.arm()
    await entity_system.restart_entities()
    assert await owner.timers() == ["once", "recurring"]


async def test_question_about_an_unread_timer_is_refused(
    entity_system: TestSystem, owner: Digest | Report, actor_failures: ActorFailures
) -> None:
    actor_failures.allow(UsageError)
    await owner.arm_many(1000)
    await entity_system.restart_entities()
    with pytest.raises(ActorFailedError, match="1000 or more stored timers"):
        await owner.timers()
