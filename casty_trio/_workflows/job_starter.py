"""`RunStarter` gives each job an id, and starts it through the handle of its workflow."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, ParamSpec, TypeVar

import anyio.from_thread

from casty_trio._actors.asks.idempotency_keys import fingerprint
from casty_trio._base.event_loop.loop_thread import is_in_event_loop
from casty_trio._base.interfaces.workflow_handle import JobArguments, JobShape, JobStarter, StartKeywords, WorkflowHandle
from casty_trio._base.validation import refuse
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.nested_calls import CalledMethod, NestedCalls
from casty_trio._durable.entities.proxy import ProxyWrapper
from casty_trio._durable.entities.running_method import RunningMethod, current_method
from casty_trio._stores.runs.records import RunCommand
from casty_trio._workflows.awaited_calls import calls_of_run
from casty_trio._workflows.job_ids import derived_job_id, new_job_id
from casty_trio._workflows.steps.attempts import current_step
from casty_trio._workflows.workflow import JobBase
from casty_trio._workflows.workflow_type import workflow_type_of
from casty_trio.errors import InvalidCallError, UsageError

P = ParamSpec("P")
R = TypeVar("R")


class RunStarter(JobStarter[P, R], ProxyWrapper):
    """The `JobStarter` of nodes and clients. ``handle`` returns the `RunHandle` for a job and an id."""

    __slots__ = ("_handle", "_id", "_job", "_options", "gateway")

    def __init__(
        self,
        gateway: EntityGateway,
        handle: Callable[[Any, str], Any],
        job: JobShape[P, JobArguments, R],
        job_id: str | None,
        options: StartKeywords,
    ) -> None:
        check_job(job)
        self.gateway: EntityGateway = gateway
        self._handle = handle
        self._job = job
        self._id = job_id
        self._options = options

    def __repr__(self) -> str:
        return f"<JobStarter of {self._job.__name__}>"

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[None, None, WorkflowHandle[JobArguments, R]]:
        # No `async def`: a plain job would call it without an error, and nothing would start.
        start = partial(self._start, self._job.arguments(*args, **kwargs))
        if (calls := calls_of_run()) is not None:
            return calls.expect_await(f"the start of {self._job.__name__}", start)
        if not is_in_event_loop():
            raise UsageError(f"this thread cannot await the start of {self._job.__name__}: call start_sync(...)")
        return start()

    def start_sync(self, /, *args: P.args, **kwargs: P.kwargs) -> str:
        if is_in_event_loop() or current_step.get() is None:
            raise UsageError("start_sync belongs to a job or a step that is a plain def: await start, or use a SyncClient")
        return anyio.from_thread.run(self._start, self._job.arguments(*args, **kwargs)).id

    def as_tell(self, name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> RunCommand:
        if name != "start":
            raise InvalidCallError(f"self.ctx.tell takes start of a job, and not {name}: call it once for each job")
        job_id = new_job_id(self.gateway.runtime.env) if self._id is None else self._id
        handle: ProxyWrapper = self._handle(self._job, job_id)
        bind: Callable[..., object] = self._job.arguments
        return handle.as_tell(name, (bind(*args, **kwargs),), self._options)

    async def _start(self, arguments: JobArguments) -> WorkflowHandle[JobArguments, R]:
        job_id = self._new_id(arguments) if self._id is None else self._id
        handle: WorkflowHandle[JobArguments, R] = self._handle(self._job, job_id)
        with _independent_calls() if self._id is None else nullcontext():
            await handle.start(arguments, **self._options)
        return handle

    def _new_id(self, arguments: JobArguments) -> str:
        """Return an id that is the same in each replay of ``run``, and in each attempt of a step or a method."""
        workflow = workflow_type_of(self.gateway, self._job)
        name = workflow.options.name
        if (calls := calls_of_run()) is not None:
            return calls.next_job_id(name)
        if (method := current_method.get()) is None or not method.is_open:
            return new_job_id(self.gateway.runtime.env)
        workflow.encode_argument(arguments)  # its errors are clearer than those of `fingerprint`
        # The arguments decide, and not the position, because the next attempt may find other work, or another order.
        digest = fingerprint([arguments, self._options.get("key")]).hex()
        number = method.nested.count(CalledMethod(name, digest, "job"))
        step = current_step.get()
        return derived_job_id(None if step is None else step.run_started, method.nested.call_id, name, digest, number)


@contextmanager
def _independent_calls() -> Generator[None]:
    """Let the starts of the block take effect once, without the rule that a retry has to repeat them (E2).

    A job that starts one job for each due row finds other rows in its next attempt, and that is no contradiction.
    """
    if (method := current_method.get()) is None or not method.is_open:
        yield
        return
    method.may_have_outside_effect = True
    outer = method.nested
    new_nested = partial(NestedCalls, outer.call_id, outer.keep, outer.position)
    token = current_method.set(RunningMethod(None, None, [], new_nested))
    try:
        yield
    finally:
        current_method.reset(token)


def check_job(job: object) -> None:
    if not isinstance(job, JobBase):
        refuse("the job", job, "a function whose outermost decorator is @job; for a class, use workflow(...)")
