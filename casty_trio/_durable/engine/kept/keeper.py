"""`Keeper`, which decides when the `kept` attribute of an object is saved.

Nothing observes the value itself. After any code of the actor has run, a timer starts. At its end, the value is encoded,
and saved if the bytes differ. So a change through an alias is found, too, and an idle actor has no timer.
"""

# pyright: reportPrivateUsage=false
# The members of `kept` are private only for programs.

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import anyio

from casty_trio.errors import UsageError

if TYPE_CHECKING:
    from casty_trio._base.deadlines import ScheduledCall
    from casty_trio._durable.engine.kept.row import KeptRow

LATE_SAVE: Final = (
    "because the store has not replied in time. The changes since the last save are lost if this node ends, or another one "
    "loads the value, before the store replies"
)


class Keeper:
    """Saves the kept attribute of one object: after its changes, on request, and at its end."""

    __slots__ = ("_attributes", "_cell", "_declared", "_is_due", "_is_held", "_timer", "row")

    def __init__(self, row: KeptRow) -> None:
        self.row: KeptRow = row
        self._cell = row.cell
        self._declared = row.declared
        self._attributes: dict[str, object] = {self._declared._name: row.state.value}
        self._timer: ScheduledCall | None = None
        self._is_held = True  # whether the start, a hook or an ordinary method runs, so the value may be half changed
        self._is_due = False  # whether a background save waits for the end of that code, or of an earlier save

    def attach(self, instance: object) -> None:
        """Give the loaded value to the object, whose constructor has run."""
        if self._declared._name in vars(instance):
            title = self._declared._title
            raise UsageError(f"the constructor sets {title}, which is loaded later: change it in on_start instead")
        vars(instance).update(self._attributes)
        self._attributes = vars(instance)

    @property
    def _value(self) -> object:
        if self._declared._name not in self._attributes:
            raise UsageError(f"{self._declared._title} was removed with 'del': call self.ctx.delete() instead")
        return self._attributes[self._declared._name]

    @property
    def _has_failed(self) -> bool:
        """Whether the object ends because of a failure, which may have left the value half changed."""
        supervision = self._cell.supervision
        return supervision.failure is not None or supervision.restart is not None

    # --- Background saves ---------------------------------------------------------------------------------------------

    def hold(self) -> None:
        """Start no background save until `release`. A save that is due starts first, or a busy actor would never save."""
        if self.row.may_expire and self.row.has_expired:
            self._delete_if_expired()
        if self._is_due:
            self._save_in_background()
        if self.row.has_unused_defaults:
            self.row.use_defaults()
        self._is_held = True

    def release(self, is_use: bool = True) -> None:
        """Record that code of the actor has run, and may have changed the value. A use also postpones its expiry."""
        self._is_held = False
        if self.row.may_expire and is_use:
            self.row.on_used()
        if self._timer is None:
            self._timer = self._cell.runtime.call_later(0.0 if self._is_due else self._declared._save_every, self._on_timer)

    def on_call_ended(self) -> None:
        """Count the end of a reentrant call or a stream as a use."""
        if self.row.may_expire:
            self.row.on_used()

    def _on_timer(self) -> None:
        self._timer = None
        self._is_due = True
        self._save_if_free()

    def _save_if_free(self) -> None:
        if self._is_held or self._has_failed or not self._is_due:
            return
        self._delete_if_expired()
        self._save_in_background()

        # Tasks, reentrant calls and resources run without a message, so they need a further look at the value.
        cell = self._cell
        has_tasks = cell.children is not None and not cell.children.is_empty
        has_resources = cell.extras.running_object is not None and cell.extras.running_object.has_resources
        if (has_tasks or has_resources) and not self._is_due:
            self.release(is_use=False)

    def _save_in_background(self) -> None:
        # In an outage, each actor would otherwise queue another copy of its value every few seconds.
        if self.row.changes:
            self.row.when_stored = self._save_if_free
            return

        self._is_due = False
        try:
            self.row.queue(self._value)
        except Exception as error:  # noqa: BLE001 - an actor that continued would lose all later changes
            error.add_note(f"{self._declared._title} cannot be saved, so the actor fails, and returns to its last save")
            self._cell.lose_resource(error)

    # --- Requests -----------------------------------------------------------------------------------------------------

    async def save(self) -> None:
        """Wait until the current value, or a later one, is stored. Concurrent callers share their saves."""
        row = self.row
        await anyio.lowlevel.checkpoint_if_cancelled()
        wanted = row.saves + 1
        while row.loss is None and (row.saves < wanted or (row.saves == wanted and row.changes)):
            if row.changes:
                await row.wait_for_commit()
            else:
                row.queue(self._value)
        if row.loss is not None:
            raise type(row.loss)(*row.loss.args)
        await anyio.lowlevel.cancel_shielded_checkpoint()

    def delete(self) -> None:
        self.row.delete()
        self._attributes[self._declared._name] = self.row.state.value

    def describe(self) -> tuple[bytes | None, int]:
        """Return the encoded value as it is in memory, and the revision of its last save."""
        return self.row.state.try_encode(self._attributes.get(self._declared._name)), self.row.changes.revision

    async def close(self) -> None:
        """Save for the last time, within the time limit of a clean-up (S17, S18). No code of the actor runs any more."""
        self._is_held = True
        self.row.when_stored = None
        if self._timer is not None:
            self._timer.close()
        if self._has_failed:
            return

        try:
            self.row.queue(self._value)
        except Exception as error:  # noqa: BLE001 - the actor has stopped already
            self._cell.supervision.report(error, "%s cannot save its kept value")
        if not self.row.changes:
            return

        title = f"the save of {self._declared._title}"
        limit = self._cell.limit_clean_up(self._cell.runtime.settings.grace, lambda: f"for {title}")
        scope = limit.apply_to(anyio.CancelScope(shield=True))
        try:
            with scope:
                await self.row.wait_stored()
        finally:
            limit.close(f"the wait for {title}" if scope.cancelled_caught else "", reason=LATE_SAVE)

    # --- Expiry -------------------------------------------------------------------------------------------------------

    def _delete_if_expired(self) -> None:
        if self._cell.extras.calls:  # a reentrant call or a stream still uses the value
            self.row.on_used()
        elif self.row.has_expired:
            if self.row.was_changed_without_call(self._attributes.get(self._declared._name)):
                self.row.on_used()
            else:
                self.delete()

    async def review_expiry(self) -> None:
        """Delete the value if it has expired, and otherwise set its stored timer again. Call this between two messages."""
        self._delete_if_expired()
        self.row.queue(self._value, sets_timer=True)
        await self.row.wait_stored()

    def skip_time(self, seconds: float) -> None:
        """Save or expire the value as if ``seconds`` had passed. Only for tests."""
        self.row.used_at -= seconds
        if self._timer is None and not self.row.has_expired:
            return

        runtime = self._cell.runtime
        left = 0.0
        if self._timer is not None:
            left = self._timer.deadline - runtime.clock() - seconds
            self._timer.close()
        if left > 0 and not self.row.has_expired:
            self._timer = runtime.call_later(left, self._on_timer)
        else:
            self._on_timer()
