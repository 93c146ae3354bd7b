"""The states of an actor, from its spawn to its end.

```text
  (spawn) --> STARTING -------> RUNNING -------> FINISHING
                |  ^               |                 :
                v  |               |                 :      from every state
             RESTARTING <----------+                 :....> STOPPING -------> ENDED
```

| From | To | When |
| --- | --- | --- |
| `STARTING` | `RUNNING` | the hooks and the setup have produced the first handler |
| `STARTING`, `RUNNING`, `RESTARTING` | `RESTARTING` | a strategy has decided to restart the actor |
| `RESTARTING` | `STARTING` | the old instance has ended, and the back-off is over |
| `RUNNING` | `FINISHING` | an entity or a singleton has come to its stop message |
| all of these | `STOPPING` | a stop is requested, or the actor returns ``stopped()``, fails for good or is cancelled |
| `STOPPING` | `ENDED` | the children have ended, and the `post_stop` hooks have run |

An actor that resumes after a failure stays `RUNNING`.
"""

from enum import Enum
from typing import Final


class ActorState(Enum):
    """A state in the life of an actor.

    Attributes:
        STARTING: the hooks of the start and the setup run, and a durable actor loads its state. Messages wait.
        RUNNING: the actor handles messages.
        RESTARTING: the old instance ends, and the back-off passes. Messages wait. Only a stop has an effect.
        FINISHING: the actor still handles messages, but its end is certain: a failure stops it, whatever its strategies say.
        STOPPING: the current handler may finish, then the children stop and the hooks run. No other message is handled.
        ENDED: the name is free, and messages become dead letters.
    """

    STARTING = "starting"
    RUNNING = "running"
    RESTARTING = "restarting"
    FINISHING = "finishing"
    STOPPING = "stopping"
    ENDED = "ended"


STARTING, RUNNING, RESTARTING, FINISHING, STOPPING, ENDED = ActorState

TRANSITIONS: Final[dict[ActorState, tuple[ActorState, ...]]] = {
    STARTING: (RUNNING, RESTARTING, STOPPING),
    RUNNING: (RESTARTING, FINISHING, STOPPING),
    RESTARTING: (STARTING, RESTARTING, STOPPING),
    FINISHING: (STOPPING,),
    STOPPING: (ENDED,),
    ENDED: (),
}
"""The states that may follow each state."""


class LifeCycle:
    """The state of one actor. Only `enter` changes it."""

    __slots__ = ("state",)

    def __init__(self) -> None:
        self.state: ActorState = STARTING

    def enter(self, state: ActorState) -> None:
        """Change the state.

        Raises:
            AssertionError: `TRANSITIONS` does not allow it. This is a bug of casty_trio.
        """
        if state not in TRANSITIONS[self.state]:
            raise AssertionError(f"an actor that is {self.state.value} cannot become {state.value}")
        self.state = state

    def enter_stopping(self) -> None:
        """Enter `STOPPING`, unless the actor is already stopping or has ended."""
        if not self.is_stopping:
            self.enter(STOPPING)

    @property
    def is_stopping(self) -> bool:
        """Whether the actor takes no further message: it stops, or has ended."""
        return self.state is STOPPING or self.state is ENDED

    @property
    def has_to_stop(self) -> bool:
        """Whether the end of the actor is certain. No strategy resumes or restarts it."""
        return self.state is FINISHING or self.is_stopping
