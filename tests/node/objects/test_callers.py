"""The table in `docs/reference/limits/retries.md`: each use of an `Actor`, an entity and a topic, from each kind of code."""

import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import anyio
import pytest

from casty_trio import Actor, Backoff, Entity, Topic, Workflow, current_workflow, job, reentrant, step
from casty_trio.errors import UsageError, WorkflowPausedError
from casty_trio.testing import TestSystem
from tests.actors.objects.desks import RESTART, read
from tests.helpers.event_loops import long_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]

AMOUNTS: Topic[int] = Topic("amounts")
SOON = Backoff(0.1, 0.1)


class Tally(Actor):
    def __init__(self) -> None:
        self._total = 0
        self.ctx.system.pubsub.subscribe(AMOUNTS, self.ctx.adapter(self.add))

    async def add(self, amount: int) -> int:
        self._total += amount
        return self._total

    @reentrant
    async def totals(self) -> AsyncIterator[int]:
        yield await self.add(1)


class StoredTally(Entity[int], num_shards=1):
    async def add(self, amount: int) -> int:
        self.state += amount
        return self.state


@dataclass
class Names:
    """The names that the calling code can use. They have no types, because many uses are mistakes."""

    ctx: Any
    system: Any
    actor: Any
    entity: Any


Use: TypeAlias = Callable[[Names], object]


@dataclass
class Trial:
    """Makes one use in each attempt. The first attempt fails afterwards."""

    use: Use
    actor: Tally
    attempts: int = 0
    refusal: str = ""

    async def attempt(self, ctx: Any, entity: StoredTally) -> None:
        self.attempts += 1
        try:
            if inspect.isawaitable(result := self.use(Names(ctx, ctx.system, self.actor, entity))):
                await result
        except UsageError as error:
            self.refusal = str(error)
            return
        if self.attempts == 1:
            raise ConnectionError

    async def effects(self, system: TestSystem) -> int:
        return await self.actor.add(0) + await system.entity(StoredTally, "a").add(0)


async def from_actor(system: TestSystem, trial: Trial) -> None:
    class Caller(Actor):
        async def act(self) -> None:
            await trial.attempt(self.ctx, self.ctx.cluster.entity(StoredTally, "a"))

    system.tell((await system.start(Caller, strategy=RESTART)).act)
    await anyio.sleep(1)


async def from_entity(system: TestSystem, trial: Trial) -> None:
    class Caller(Entity[int], num_shards=1):
        async def start(self) -> None:
            self.ctx.tell(self.act)

        async def act(self) -> None:
            await trial.attempt(self.ctx, self.ctx.entity(StoredTally, "a"))

    system.serve(Caller)
    await system.entity(Caller, "a").start()
    await anyio.sleep(3)


async def from_job(system: TestSystem, trial: Trial) -> None:
    @job(backoff=SOON)
    async def act() -> None:
        await trial.attempt(current_workflow(), current_workflow().entity(StoredTally, "a"))

    await run_with_replay(system, trial, act)


async def from_step(system: TestSystem, trial: Trial) -> None:
    class Caller(Workflow[None, None]):
        @step(backoff=SOON)
        async def act(self) -> None:
            await trial.attempt(self.ctx, self.ctx.entity(StoredTally, "a"))

        async def run(self, _: None) -> None:
            await self.act()
            if not next(is_replay):
                raise ConnectionError

    is_replay = iter([False, True])
    await run_with_replay(system, trial, Caller)


async def from_run(system: TestSystem, trial: Trial) -> None:
    class Caller(Workflow[None, None]):
        async def run(self, _: None) -> None:
            await trial.attempt(self.ctx, self.ctx.entity(StoredTally, "a"))

    await run_with_replay(system, trial, Caller)


async def run_with_replay(system: TestSystem, trial: Trial, cls: Any) -> None:
    """Run a workflow or a job, and resume it if it pauses. A second pause is a refusal."""
    system.serve(cls)
    handle = system.workflow(cls, "a")
    await handle.start()
    with suppress(WorkflowPausedError):
        await handle.result()
        return
    await handle.resume()
    try:
        await handle.result()
    except WorkflowPausedError as error:
        trial.refusal = str(error)


Caller: TypeAlias = Callable[[TestSystem, Trial], Awaitable[None]]

COLUMNS: dict[Caller, int] = {from_actor: 0, from_entity: 1, from_job: 2, from_step: 2, from_run: 3}

DIRECT = "await or `stream` an `Actor`; `publish`"
USES: dict[str, tuple[Use, str]] = {
    "call of an actor": (lambda my: my.actor.add(1), DIRECT),
    "stream of an actor": (lambda my: read(my.system, my.actor.totals), DIRECT),
    "publish": (lambda my: my.system.pubsub.publish(AMOUNTS, 1), DIRECT),
    "tell of an actor": (lambda my: my.system.tell(my.actor.add, 1), "`system.tell` an `Actor`"),
    "ctx.tell of an actor": (lambda my: my.ctx.tell(my.actor.add, 1), "`ctx.tell` an `Actor`"),
    "call of an entity": (lambda my: my.entity.add(1), "await an `Entity`"),
    "ctx.tell of an entity": (lambda my: my.ctx.tell(my.entity.add, 1), "`ctx.tell` an `Entity`"),
}
"""The uses that work somewhere, each with its row."""

REMEDIES = {"ctx.tell of an actor": "system.tell", "ctx.tell of an entity": "await the"}

MISTAKES: dict[str, tuple[Use, str]] = {
    "publish to an actor": (lambda my: my.system.pubsub.publish(my.actor, 1), "system.tell"),
    "tell of an entity": (lambda my: my.system.tell(my.entity.add, 1), "await the method"),
    "stream of an entity": (lambda my: read(my.system, my.entity.add, 1), "system.follow"),
    "publish to an entity": (lambda my: my.system.pubsub.publish(my.entity, 1), "await the method"),
    "call of a topic": (lambda my: my.system.ask(AMOUNTS, lambda _: 1), "pubsub.publish"),
    "tell of a topic": (lambda my: my.system.tell(AMOUNTS, 1), "pubsub.publish"),
    "ctx.tell of a topic": (lambda my: my.ctx.tell(AMOUNTS, 1), "pubsub.publish"),
    "stream of a topic": (lambda my: my.system.stream(AMOUNTS), "pubsub.follow"),
}
"""The uses that work nowhere, each with the form that its error has to name."""


def documented(row: str, caller: Caller) -> str:
    page = (Path(__file__).parents[3] / "docs/reference/limits/retries.md").read_text(encoding="utf-8")
    [cells] = re.findall(rf"^\| {re.escape(row)} \| (.*) \|$", page, re.MULTILINE)
    return str(cells).split(" | ")[COLUMNS[caller]]


async def try_out(caller: Caller, use: Use) -> tuple[Trial, int]:
    """Return the finished trial, and the number of its effects."""
    async with TestSystem() as system:
        system.serve(StoredTally)
        trial = Trial(use, await system.start(Tally))
        await caller(system, trial)
        return trial, await trial.effects(system)


@pytest.mark.parametrize("name", USES)
@pytest.mark.parametrize("caller", COLUMNS)
async def test_use_takes_effect_as_often_as_the_table_says(caller: Caller, name: str) -> None:
    """L23, E1, E2, F1 and F11. Only an `Actor` makes no second attempt."""
    use, row = USES[name]
    trial, effects = await try_out(caller, use)
    cell = documented(row, caller)
    assert effects == {"refused": 0, "pauses": 0, "once": 1, "after the commit": 1, "each attempt": 2}[cell]
    if effects:
        assert (trial.refusal, trial.attempts) == ("", 1 if caller is from_actor else 2)
    else:
        assert REMEDIES.get(name, "do that in a step") in trial.refusal
        assert ("is paused" in trial.refusal) == (cell == "pauses")


@pytest.mark.parametrize("name", MISTAKES)
@pytest.mark.parametrize("caller", COLUMNS)
async def test_other_use_is_refused_and_names_the_form_that_works(caller: Caller, name: str) -> None:
    use, remedy = MISTAKES[name]
    trial, effects = await try_out(caller, use)
    assert effects == 0
    assert remedy in trial.refusal
