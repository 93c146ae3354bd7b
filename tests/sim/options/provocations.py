"""Calls and faults that wait for their moment. A random time would hit that moment in too few seeds."""

from collections.abc import Callable
from contextvars import copy_context
from typing import Final

import trio

from casty_trio._actors.asks.retry_lines import Line
from casty_trio._actors.refs import Recipient
from tests.helpers.fault_plans.faults import Pause
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.plan import FORMING
from tests.helpers.fault_plans.runner import Bench
from tests.sim.methods import Access
from tests.sim.options.actor_type import ActorType
from tests.sim.options.host_invariants import Instances
from tests.sim.options.kept_invariants import KeptValues

PAUSE: Final = 18.0
"""Seconds after which another node has taken the actors of a paused one over."""


def watch_repetitions(access: Access, actor_type: ActorType, on_waiting: Callable[[str], object]) -> None:
    """Call ``on_waiting`` with the id of an actor whenever a call of a process starts to wait for its repetition."""
    retries = access._actor_runtime.retries
    open_line = retries.open
    ids = {(actor_type.name, each) if each else ("", f"/{actor_type.name}"): each for each in actor_type.ids}

    # The context of the task that reads a connection would mark a new call as one of another process.
    context = copy_context()

    def watched_open(recipient: Recipient, delay: float) -> Line:
        if recipient in ids and recipient not in retries.lines:
            context.run(on_waiting, ids[recipient])
        return open_line(recipient, delay)

    retries.open = watched_open  # type: ignore[method-assign]


class PauseBeforeSave(Invariant):
    """Pauses one node while it has a change of a kept value that is not saved. It checks nothing."""

    def __init__(self, bench: Bench, actor_type: ActorType, values: KeptValues, instances: Instances) -> None:
        self._bench = bench
        self._type = actor_type
        self._values = values
        self._instances = instances
        self._has_paused = False

    def poll(self) -> None:
        now = trio.current_time()
        if self._has_paused or now < FORMING:
            return

        # During another fault, no other node might take the actor over.
        lives = [life for life in self.observer.living() if self._instances.is_active(life)]
        if len(lives) == len(self._bench.names) and (nodes := self._values.nodes_with_changes()):
            self._has_paused = self._bench.inject(Pause(now, nodes[0], PAUSE))
            self._type.count_effect("paused_owner", when=self._has_paused)
