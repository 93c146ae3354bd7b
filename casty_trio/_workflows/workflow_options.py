"""`WorkflowOptions`, the checked keywords of a workflow class."""

import msgspec

from casty_trio._base.recurrence import Cron, Every, check_recurrence
from casty_trio._base.refs.address import check_name
from casty_trio._base.validation import check_count, check_instance, check_role, check_seconds, check_text, refuse
from casty_trio._workflows.queue_options import Queue


class WorkflowOptions(msgspec.Struct, frozen=True):
    """The keywords of a workflow class; `Workflow` describes them."""

    name: str = ""
    retention: float = 7 * 24 * 60 * 60
    journal_limit: int = 50_000
    retired: tuple[str, ...] = ()
    queue: Queue | None = None
    other_queues: tuple[Queue, ...] = ()
    role: str | None = None
    schedule: Cron | Every | None = None

    @property
    def queue_name(self) -> str:
        """The name of the queue; empty for none."""
        return "" if self.queue is None else self.queue.name or self.name

    @property
    def queues(self) -> dict[str, Queue]:
        """All declared queues, by name."""
        return {each.name or self.name: each for each in (self.queue, *self.other_queues) if each is not None}

    def check(self) -> None:
        """Raise a `SettingsError` for a value that is not allowed."""
        if self.name:
            check_name(self.name, "workflow type")
        check_seconds("retention", self.retention, positive=True)
        check_count("journal_limit", self.journal_limit, 1)
        for name in self.retired:
            check_text("each name in retired", name)
        check_instance("queue", self.queue, Queue)
        for queue in self.other_queues:
            if not isinstance(queue, Queue) or queue.name is None:
                refuse("each item of other_queues", queue, "a Queue with a name")
        check_role("role", self.role)
        if self.schedule is not None:
            check_recurrence("schedule", self.schedule)
