"""The fast path of a job: a new job that succeeds never runs its private event loop.

The ``run`` of a job only awaits one step and returns its result, so both ends are known without calling it. In all other
cases, such as an error, a cancellation or a replay, ``run`` is called after all. So only `Execution` has the rules for
them, and the journal does not show which path a job has taken.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator

from casty_trio._durable.entities.application_errors import ErrorCodec
from casty_trio._durable.entities.messages import Returned
from casty_trio._workflows.journal import Journal
from casty_trio._workflows.records import JournalEntry
from casty_trio._workflows.replay.execution import ENDED, RUNNING, End, Execution, Request
from casty_trio._workflows.replay.matching import StoredOperations


class JobExecution(Execution):
    """An `Execution` that calls ``run`` only when it has to.

    Parameters:
        request_step: returns the request that ``run`` would make for the encoded arguments.
    """

    def __init__(
        self,
        journal: Journal,
        main: Callable[[Execution, bytes], Awaitable[bytes]],
        errors: ErrorCodec,
        retired: Collection[str],
        request_step: Callable[[Execution, bytes], Request],
    ) -> None:
        super().__init__(journal, main, errors, retired)
        self._request_step = request_step
        self._is_run_deferred = False

    def replay(
        self, now: float, *, is_new: bool = False, force: bool = False, accept_stored: bool = False
    ) -> Iterator[None]:
        if is_new and len(self.journal.entries) == 1 and not self._retired and (request := self._try_request()) is not None:
            self._enter(RUNNING)
            self.wanted[request] = None
            self._is_run_deferred = True
        else:
            yield from super().replay(now, is_new=is_new, force=force, accept_stored=accept_stored)

    def _try_request(self) -> Request | None:
        """Return the request for the step, or None if the arguments cannot be read. Their classes may raise anything."""
        try:
            return self._request_step(self, self.journal.entries[0].value)
        except KeyboardInterrupt:
            raise
        except BaseException:  # noqa: BLE001 - ``run`` gets the same exception, and pauses the job with it
            return None

    def apply(self, entry: JournalEntry, at: float) -> None:
        if self._is_run_deferred and self.phase is RUNNING:
            self._is_run_deferred = False
            self.open.clear()
            self.wanted.clear()
            if entry.kind == "ok" and self.loop.mistake is None:
                self.end = End("completed", Returned(entry.value))  # the attempt has checked it against the annotation
                self._enter(ENDED)
                return
            self._catch_up()
        super().apply(entry, at)

    def _catch_up(self) -> None:
        """Call ``run``, and let it find its step in the journal."""
        self._stored = StoredOperations(self.journal.entries, self._retired)
        super().apply(self.journal.entries[0], self.loop.now)
        self.found_late.clear()  # the worker tracks the step already
