"""The stored state of a schedule. Times are seconds since 1970."""

from datetime import UTC, datetime

import msgspec

from casty_trio._base.recurrence import Cron, Every
from casty_trio._wire.serialization.types.secret_values import WithEncodedValues
from casty_trio._wire.serialization.types.type_names import message
from casty_trio._workflows.schedules.declarations import Declarations
from casty_trio._workflows.schedules.schedule_info import ScheduleInfo


class Definition(WithEncodedValues, frozen=True, omit_defaults=True):
    """The workflows that a schedule starts, and their times.

    Attributes:
        workflow: the name of their type.
        argument: the encoded argument; empty if ``run`` gets the planned time or None.
        key: their key in the queue of the class.
        priority: their priority there.
    """

    workflow: str
    when: Cron | Every
    argument: bytes = b""
    key: str | None = None
    priority: int = 0


class Run(msgspec.Struct, frozen=True, array_like=True):
    """A workflow that the schedule has started: its type and id, its planned time, and when its start was sent (``at``)."""

    workflow: str
    id: str
    planned: float
    at: float


@message("casty_trio.ScheduleState")
class ScheduleState(msgspec.Struct, omit_defaults=True):
    """The state of a schedule's entity.

    Attributes:
        definition: None if there is no schedule. The state of a declared one stays after its removal; see `exists`.
        is_declared: whether ``definition`` comes from ``declarations``.
        next_run: the first planned time that was neither started nor skipped; 0 during a pause.
        runs: the latest workflows that may not have ended, the newest last. The newest one always stays.
    """

    definition: Definition | None = None
    is_declared: bool = False
    is_paused: bool = False
    next_run: float = 0.0
    runs: list[Run] = []
    started: int = 0
    skipped: int = 0
    declarations: Declarations | None = None

    @property
    def exists(self) -> bool:
        """Whether the schedule is defined. A removed schedule may leave a state behind. Call `info` only if this is True."""
        return self.definition is not None

    def info(self, name: str) -> ScheduleInfo:
        assert self.definition is not None  # see `exists`
        last = self.runs[-1] if self.runs else None
        return ScheduleInfo(
            name,
            self.definition.workflow,
            self.definition.when,
            self.is_declared,
            self.is_paused,
            None if last is None else datetime.fromtimestamp(last.planned, UTC),
            None if last is None else last.id,
            datetime.fromtimestamp(self.next_run, UTC) if self.next_run else None,
            self.started,
            self.skipped,
        )


def workflow_id(name: str, planned: float) -> str:
    """The id of the workflow for a planned time.

    Examples:
        >>> workflow_id("Report", 86_400.0)
        'Report@1970-01-02T00:00:00Z'
    """
    time = datetime.fromtimestamp(planned, UTC).replace(tzinfo=None)
    return f"{name}@{time.isoformat(timespec='milliseconds' if time.microsecond else 'seconds')}Z"
