"""One pass through the program's ``run``.

Each operation gets a key from its `Branch`. If the journal has an entry with this key, the operation ends at once.
Otherwise, it waits until its entry is stored. A replay is *closed* when its workflow pauses, ends or leaves the memory. From
then on, each operation raises `Interrupted`, so that ``finally`` blocks of the program do nothing.
"""

from __future__ import annotations

import inspect
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NoReturn, TypeVar, cast

import anyio
import msgspec
from anyio.lowlevel import checkpoint, checkpoint_if_cancelled

from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.messages import Raised, Returned
from casty_trio.errors import ApplicationError, CastyError, DecodeError, EncodeError, UsageError, WorkflowCancelled
from casty_trio.event_loop import StopScope, open_nursery
from casty_trio.failure_guards import catch_task_failures
from casty_trio.model.failures import describe_error
from casty_trio.model.workflow import WorkflowStatus
from casty_trio.stores.state_store import is_storable
from casty_trio.workflows.journal import Journal, PauseReason, Request
from casty_trio.workflows.records import START, JournalEntry, Kind, Operation, cancelled, decode_error
from casty_trio.workflows.workflow_type import WorkflowType, encode_error, encode_result

T = TypeVar("T")

USE_GATHER: Final = (
    "use self.ctx.gather(...) to work side by side, and timeout= of @step or self.ctx.receive to limit the time"
)

CANCELLED_BY_SCOPE: Final = PauseReason(f"run has cancelled a step or a wait, which a replay could not repeat: {USE_GATHER}")

END_OF_PREFIX: Final = re.compile(r"^|/\d+/")
"""Finds the prefixes of the branches to which a key belongs."""


class Interrupted(BaseException):
    """Ends the task of ``run`` or of a step. It is no `Exception`, because the program must not compensate for it.

    Attributes:
        pause: the mistake of a step.
    """

    def __init__(self, pause: PauseReason | None = None) -> None:
        super().__init__("the workflow does not continue in this task" if pause is None else pause.reason)
        self.pause: PauseReason | None = pause


class End(msgspec.Struct, frozen=True):
    """The status and the outcome with which ``run`` has ended."""

    status: WorkflowStatus
    outcome: Returned | Raised
    reason: str = ""


class Branch:
    """``run`` itself, or one argument of ``gather``.

    Attributes:
        prefix: the beginning of its keys.
        last_key: the key of its latest operation.
        task: its task, once it runs.
        was_cancelled: whether it has got `WorkflowCancelled`.
        parent: the branch that waits for it in ``gather``.
    """

    __slots__ = ("_counts", "last_key", "parent", "prefix", "task", "was_cancelled")

    def __init__(self, prefix: str = "", parent: Branch | None = None) -> None:
        self.parent: Branch | None = parent
        self.prefix: str = prefix
        self.last_key: str = prefix
        self.task: object = None
        self.was_cancelled: bool = parent is not None and parent.was_cancelled
        self._counts: Counter[str] = Counter()

    def next_key(self, name: str) -> str:
        self._counts[name] += 1
        self.last_key = f"{self.prefix}{name}#{self._counts[name]}"
        return self.last_key

    def is_behind(self, last_keys: dict[str, str]) -> bool:
        """Whether it has not come as far as an earlier replay. ``last_keys`` has the last key for each prefix."""
        last = re.match(r"(.*?)#(\d+)", last_keys.get(self.prefix, "").removeprefix(self.prefix))
        if last is not None and self._counts[last[1]] < int(last[2]):
            return True
        return self.parent is not None and self.parent.is_behind(last_keys)


current_branch: Final[ContextVar[Branch | None]] = ContextVar("casty_trio.branch", default=None)

current_step: Final[ContextVar[tuple[str, str] | None]] = ContextVar("casty_trio.step", default=None)
"""The title and the call id of the step for which the task works."""


class Replay:
    """One pass through ``run``.

    Attributes:
        ending: the reason why the pass is over, for the entity to store; None until then.
        is_closed: see the module.
    """

    def __init__(self, workflow_type: WorkflowType, journal: Journal, gateway: EntityGateway) -> None:
        self.type: WorkflowType = workflow_type
        self.journal: Journal = journal
        self.gateway: EntityGateway = gateway
        self.ending: End | PauseReason | None = None
        self._ending: End | PauseReason | None = None  # the same, until it is certain that the actor was not cancelled
        self.is_closed: bool = False
        self._scope = StopScope()
        self._last_keys: dict[str, str] = {}  # of earlier replays, by the prefix of each branch
        self._branches = 1  # without those that wait in `gather`
        self._created: list[Any] = []  # the coroutines of steps and calls that may not be awaited yet

    @property
    def only_waits(self) -> bool:
        """Whether each branch waits for a stored message or timer."""
        requests, waits = self.journal.requests, self.journal.state.waits
        return not self.is_closed and len(requests) == self._branches and requests.keys() <= waits.keys()

    async def run(self, call_run: Callable[[Any], Awaitable[object]]) -> None:
        """The task of the replay. ``call_run`` gets the argument, and runs the program."""
        self._enter(Branch())
        try:
            with self._scope, catch_task_failures(self._on_failure):
                try:
                    await self._load()
                    argument = self.decode("its argument", self.type.argument.decode, self.journal.entries[START])
                    result = await call_run(argument)
                    with self.checking():
                        self._check_awaited()
                        self.close(End("completed", Returned(encode_result(self.type.run, result))))
                except* Interrupted:
                    pass
        finally:
            for coroutine in self._unawaited():
                coroutine.close()
        await checkpoint_if_cancelled()  # then it was the actor that has cancelled an operation, and not the program
        self.ending = self._ending
        if self.ending is not None:
            self.journal.notify()

    async def _load(self) -> None:
        await self.journal.load()
        keys = [*self.journal.entries, *self.journal.state.waits]
        self._last_keys = {key[: end.end()]: key for key in keys for end in END_OF_PREFIX.finditer(key)}

    def close(self, ending: End | PauseReason | None = None) -> None:
        """Cancel ``run``, and let no further operation begin. Only the first call counts."""
        if not self.is_closed:
            self.is_closed, self._ending = True, ending
            self._scope.cancel()

    def _on_failure(self, error: Exception) -> None:
        if isinstance(error, WorkflowCancelled):
            self.close(End("cancelled", cancelled(str(error))))
        elif not isinstance(error, ApplicationError):
            self.close(PauseReason(f"{self.type.run.title} has raised {describe_error(error)}", error))
        else:
            try:
                self.close(End("failed", encode_error(self.gateway.errors, error), describe_error(error)))
            except EncodeError as problem:
                self.close(PauseReason(str(problem), problem))

    # --- Mistakes -----------------------------------------------------------------------------------------------------

    def refuse(self, reason: str, error: BaseException | None = None) -> NoReturn:
        """Pause the workflow because of a mistake of the calling code."""
        interrupted = Interrupted(PauseReason(reason, error))
        if current_step.get() is None:  # a step may outlive this replay, so it reports the mistake itself
            self.close(PauseReason(reason, error or interrupted))
        raise interrupted

    @contextmanager
    def checking(self) -> Generator[None]:
        """Pause the workflow if the block finds a mistake. An exception might start the program's compensation."""
        try:
            yield
        except UsageError as error:
            self.refuse(str(error), error)

    def decode(self, what: str, decode: Callable[[bytes], T], entry: JournalEntry) -> T:
        """Return the value of an entry, or raise its error."""
        if entry.error is not None:
            raise decode_error(self.gateway.errors, entry.error)
        try:
            return decode(entry.value)
        except CastyError as error:
            self.refuse(f"{what} cannot be read, so let the annotation allow the stored value: {error}", error)

    def expect_await(self, title: str, coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Return the coroutine of a step or a call. If the program forgets to await it, the workflow pauses in the end."""
        cast("Any", coroutine).__qualname__ = title
        self._created.append(coroutine)
        return coroutine

    def _unawaited(self) -> list[Any]:
        return [each for each in self._created if inspect.getcoroutinestate(each) == inspect.CORO_CREATED]

    def _check_awaited(self) -> None:
        for coroutine in self._unawaited():
            raise UsageError(f"{coroutine.__qualname__}(...) was never awaited: await it, or pass it to self.ctx.gather")

    # --- Operations ---------------------------------------------------------------------------------------------------

    def branch(self, what: str) -> Branch:
        """The branch of the calling task, which wants to begin an operation. ``what`` names that in an error."""
        branch, step = current_branch.get(), current_step.get()
        if step is not None:
            self.refuse(f"the step {step[0]} uses {what}, which only run may do: let the step return, and do it in run")
        if self.is_closed or self.journal.cell.stopping:
            raise Interrupted
        if branch is None or branch.task is not self.journal.cell.runtime.loop.current_task():
            self.refuse(f"another task than that of run uses {what}, so a replay could take another way: {USE_GATHER}")
        return branch

    def operation(self, key: str, kind: Kind, name: str, fingerprint: bytes = b"") -> Operation:
        """An operation that begins now."""
        return Operation(key, kind, name, self.journal.now(), fingerprint)

    async def perform(self, branch: Branch, request: Request) -> JournalEntry:
        """Return the stored entry of an operation.

        Raises:
            WorkflowCancelled: the workflow was cancelled at this place.
        """
        operation, entries = request.operation, self.journal.entries
        request.may_cancel = request.may_cancel and not branch.was_cancelled
        if (
            operation.kind in ("step", "backoff", "call")
            and operation.key not in entries
            and branch.is_behind(self._last_keys)
        ):
            request.may_cancel = False  # a deploy has added it, and `run` could not compensate the finished steps after it
        try:
            await (checkpoint() if operation.key in entries else checkpoint_if_cancelled())
            if operation.key not in entries:
                await self._add(request).stored.wait()
        except anyio.get_cancelled_exc_class():
            self.close(CANCELLED_BY_SCOPE)
            raise
        entry = entries[operation.key]
        if self.is_closed:
            raise Interrupted
        if entry.outcome == "cancelled":
            branch.was_cancelled = True
            raise WorkflowCancelled(f"{self.type.cls.__name__} was cancelled at {operation.name}")
        if entry.outcome != "retry" and entry.operation.fingerprint != operation.fingerprint:
            self.refuse(
                f"the replay calls {operation.name} with other arguments than before ({operation.key} in the journal): "
                "restore the former arguments, and take the time and random values from self.ctx or from a step"
            )
        return entry

    def stored_value(self, name: str, create: Callable[[], T], kind: type[T]) -> T:
        """Return the same value in each replay. It is stored before anything that may depend on it. Steps get a new one."""
        if current_step.get() is not None:
            return create()
        key = self.branch(f"self.ctx.{name}").next_key(name)
        entry = self.journal.entries.get(key)
        if entry is None:
            operation = self.operation(key, "value", name)
            result = self.journal.entry_for(operation, "ok", msgspec.msgpack.encode(create()))
            stored = self._add(Request(operation, result=result)).result  # an earlier replay may have left one
            assert isinstance(stored, JournalEntry)
            entry = stored
        return self.decode(name, partial(_decode_value, kind), entry)

    def _add(self, request: Request) -> Request:
        journal, limit = self.journal, self.type.options.journal_limit
        if len(journal.entries) + len(journal.requests) >= limit and request.operation.key not in journal.requests:
            self.refuse(
                f"its journal is full with {limit} entries: raise journal_limit= in the keywords of the class, and move "
                "endless work into an entity with a timer"
            )
        if not is_storable(request.operation.key):  # it is the name of a timer
            self.refuse("self.ctx.gather is nested too deeply: use a loop, or start another workflow")
        return journal.add(request)

    # --- Branches -----------------------------------------------------------------------------------------------------

    async def gather(self, awaitables: Sequence[Awaitable[Any]]) -> tuple[Any, ...]:
        """See `WorkflowContext.gather`."""
        self._created += filter(inspect.iscoroutine, awaitables)  # so that they are closed if their tasks never begin
        parent = self.branch("self.ctx.gather")
        key = parent.next_key("gather")
        branches = [Branch(f"{key}/{place}/", parent) for place in range(len(awaitables))]
        results: dict[int, Any] = {}
        failures: dict[int, Exception] = {}

        async def run_branch(place: int) -> None:
            self._enter(branches[place])
            with catch_task_failures(partial(failures.__setitem__, place)):
                try:
                    results[place] = await awaitables[place]
                except* Interrupted:
                    pass
            self._branches -= len(results) + len(failures) < len(branches)  # after the last one, the parent continues

        self._branches += max(0, len(branches) - 1)
        try:
            async with open_nursery() as nursery:
                for place in range(len(branches)):
                    nursery.start_soon(run_branch, place)
        except BaseException:
            self.close(CANCELLED_BY_SCOPE)
            raise
        self.branch("self.ctx.gather")  # a branch may have closed the replay
        parent.was_cancelled |= any(branch.was_cancelled for branch in branches)
        if failures:
            raise failures[min(failures, key=lambda place: (_rank(failures[place]), place))]
        return tuple(results[place] for place in range(len(branches)))

    def _enter(self, branch: Branch) -> None:
        branch.task = self.journal.cell.runtime.loop.current_task()
        current_branch.set(branch)


def _rank(failure: Exception) -> int:
    """``gather`` raises only one failure. It must hide neither a bug nor the cancellation, which is not raised again."""
    return 2 if isinstance(failure, ApplicationError) else 1 if isinstance(failure, WorkflowCancelled) else 0


def _decode_value(kind: type[T], encoded: bytes) -> T:
    try:
        return msgspec.msgpack.decode(encoded, type=kind)
    except msgspec.DecodeError as error:
        raise DecodeError(str(error)) from error
