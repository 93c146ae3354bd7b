"""An outcome that erases the past of an entity and stores a new state, as for a workflow whose id is used again."""

from __future__ import annotations

from dataclasses import dataclass, field

import anyio
import pytest

from casty_trio import Entity
from casty_trio.durable.outcome import Outcome
from casty_trio.durable.transaction import Transaction
from casty_trio.entities.messages import Call
from casty_trio.stores.records import NO_MESSAGES
from casty_trio.testing import TestSystem

pytestmark = pytest.mark.anyio


@dataclass
class Rings:
    names: list[str] = field(default_factory=list)


class Alarm(Entity[Rings]):
    async def set(self, has_new_timer: bool) -> None:
        self.ctx.schedule("first", 1, self.start_again, has_new_timer)
        self.ctx.schedule("due", 1, self.ring, "due")
        self.ctx.schedule("late", 5, self.ring, "late")

    async def start_again(self, has_new_timer: bool) -> None:
        self.state.names.append("again")
        if has_new_timer:
            self.ctx.schedule("new", 3, self.ring, "new")

    async def ring(self, name: str) -> None:
        self.state.names.append(name)

    async def read(self) -> list[str]:
        return self.state.names


@pytest.mark.parametrize(("has_new_timer", "expected"), [(False, ["again"]), (True, ["again", "new"])])
async def test_erasure_cancels_the_old_timers_also_if_they_are_in_the_mailbox(
    has_new_timer: bool, expected: list[str], monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    finish = Transaction.finish

    def erase_and_finish(transaction: Transaction, *, is_final: bool = True) -> Outcome:
        if isinstance(transaction.message, Call) and transaction.message.method == "start_again":
            transaction.outcome.erases_until = NO_MESSAGES  # an ordinary entity cannot request this
        return finish(transaction, is_final=is_final)

    monkeypatch.setattr(Transaction, "finish", erase_and_finish)
    async with TestSystem() as system:
        system.serve(Alarm)
        alarm = system.entity(Alarm, "ann")
        await alarm.set(has_new_timer)
        await anyio.sleep(20)
        assert await alarm.read() == expected
