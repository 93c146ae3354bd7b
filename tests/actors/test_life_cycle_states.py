"""The states of an actor, and the transitions between them."""

import anyio
import pytest

from casty_trio import ActorSystem, Behavior, Behaviors, OneForOneStrategy
from casty_trio._actors.supervision.life_cycle import ActorState, LifeCycle
from tests.actors.helpers import Ctx

pytestmark = pytest.mark.anyio


async def test_restarted_actor_passes_through_its_states(monkeypatch: pytest.MonkeyPatch) -> None:
    entered: list[str] = []
    enter, handled = LifeCycle.enter, anyio.Event()

    def record(life: LifeCycle, state: ActorState) -> None:
        entered.append(state.value)
        enter(life, state)

    def receive(ctx: Ctx, message: str) -> None:
        if message == "fail":
            raise ValueError(message)
        handled.set()

    monkeypatch.setattr(LifeCycle, "enter", record)
    behavior: Behavior[str] = Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy())
    async with ActorSystem() as system:
        ref = system.spawn(behavior)
        ref.tell("fail")
        ref.tell("work")
        await handled.wait()
    assert entered == ["running", "restarting", "starting", "running", "stopping", "ended"]


def test_stopping_actor_cannot_restart() -> None:
    life = LifeCycle()
    life.enter_stopping()
    with pytest.raises(AssertionError, match="stopping cannot become restarting"):
        life.enter(ActorState.RESTARTING)
