"""Setup for queues and schedules: three nodes and a client that start and disturb the jobs of `tests.sim.post_office`.

    python -m tests.sim.swarm --program tests.sim.jobs:jobs --swarm tests.sim.jobs:SWARM --seeds 0..300

The faults are those of `tests.sim.workflows`, and wrong clocks. Some jobs are bad, and some nodes have an old release.
Operators also cancel, delete and resume workflows, pause queues and schedules, and change limits. After the faults,
they touch no workflow until all that can end without them have ended.

In every fifth plan, the only fault is a long one: a node loses the store, or its whole network. The others do its work.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from math import inf
from typing import Any, Final

import msgspec
import trio

from casty_trio import ClusteredActorSystem, Every
from casty_trio._stores.workflow_commands import RunCommand
from casty_trio._workflows.handles.handle import RunHandle
from casty_trio._workflows.records import RunStart, encode_record
from casty_trio._workflows.worker.run.hosted_run import SHORT_WAIT
from casty_trio.errors import AskError, UnknownScheduleError, UnknownWorkflowError, WorkflowEndedError
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import MAX_RECOVERY, Bench
from tests.sim.job_history import DECLARED, SCHEDULED, Run, Tables
from tests.sim.job_invariants import (
    TAKEOVER,
    Claims,
    Limits,
    Order,
    Pauses,
    PlannedTimes,
    Progress,
    Takeover,
    needs_operator,
)
from tests.sim.methods import KINDS, Access, nodes_and_client
from tests.sim.post_office import (
    CLASSES,
    INTERVAL,
    NEED_NEW_RELEASE,
    NEED_REPAIR,
    Clerk,
    Collection,
    Job,
    Round,
    Script,
    Signature,
    postcard,
)
from tests.sim.store_server import LATENCY, Caller, StoreFault, StoreServer
from tests.sim.workflows import PLANNED_EVERY, WorkflowSwarm

__all__ = ["SWARM", "jobs"]

LOSS_AT: Final = 10.0
"""The time at which a long loss starts. The nodes have work by then."""


@dataclass(frozen=True)
class JobSwarm(WorkflowSwarm):
    def plan(self, seed: int) -> Plan:
        plan = super().plan(seed)
        if seed % PLANNED_EVERY != 2:
            return plan
        turn = seed // PLANNED_EVERY
        node = plan.names[1 + turn // 4 % 2]  # not the first one, because it may be the only one with the new release
        seconds = TAKEOVER + 8.0
        steps: list[faults.Step] = [StoreFault(LOSS_AT, (node,), "hang" if turn // 2 % 2 else "fail", seconds)]
        if turn % 2:
            steps.append(faults.Isolate(LOSS_AT, node, seconds))
        return replace(plan, length=LOSS_AT + seconds, steps=tuple(steps))


SWARM: Final = JobSwarm(
    (*KINDS, faults.Skew), nodes=(4, 4), length=(21.0, 24.0), calm=1.0, pace=(1.0, 3.5), max_duration=8.0
)

RECOVERY: Final = MAX_RECOVERY
"""Seconds after the calm in which all workflows have to end, and the queues have to become empty.

A backlog at a limit of 1 can take over two minutes. `Progress` notices much earlier if a job stands still.
"""

SCRIPTS: Final[tuple[Script, ...]] = ("step", "step", "step", "message", "sleep", "nothing", "failure")

HARD_SCRIPTS: Final[tuple[Script, ...]] = (
    *("narrow step", "payment", "outage", "hanging step", "poison"),
    *NEED_REPAIR,
    *NEED_NEW_RELEASE,
)

FREEZE: Final = 14.0
"""Seconds of a pause in which a node is removed from the cluster."""

KEYS: Final = ("ann", "ann", "bob", "bob", "cem", "dan")

Action = Callable[[Access], Awaitable[object]]


class Oracles:
    """Passes each commit, and what the workflows see, to the invariants. It is their `tests.sim.post_office.Witness`."""

    def __init__(self, bench: Bench, server: StoreServer) -> None:
        self.jobs: list[Job] = []
        self.repaired: set[int] = set()
        add = bench.observer.add
        self.tables = Tables(server, self.jobs)
        self.limits = add(Limits(self.tables))
        self.claims = add(Claims(self.tables))
        self.order = add(Order(self.tables))
        self.pauses = add(Pauses())
        self.takeover = add(Takeover(self.tables, bench.plan))
        self.progress = add(Progress(self.tables, len(bench.names) - 1, self.takeover))
        self.times = add(PlannedTimes(self.tables))
        self._bench = bench
        self._server = server
        self._freezes = bench.plan.seed % PLANNED_EVERY == 1
        server.on_change = self.on_store_changed

    def on_store_changed(self, caller: Caller | None = None) -> None:
        for change in self.tables.read():
            run = change.run
            self._bench.observer.note(caller.node if caller else "", f"{run}: {run.row[2:]} {run.row.reason}")
            self.limits.on_run_changed(change)
            self.claims.on_run_changed(change, caller.uid if caller else 0)
            self.order.on_run_changed(run)
            self.pauses.on_run_changed(run)
            if self._freezes and caller and len(self.tables.members) > 2 and run.job and run.row.entries == 1:
                self._freezes = False  # a random pause hardly ever falls between a commit and its step
                trio.lowlevel.spawn_system_task(self._freeze, caller.node)
        self.times.on_store_changed()

    async def _freeze(self, host: str) -> None:
        """Pause a node. A task of that node could not do it, because it would keep running."""
        self._bench.inject(faults.Pause(trio.current_time(), host, FREEZE))

    def has_faults(self) -> bool:
        return self._bench.observer.healed_at == inf

    def kill(self, host: str) -> None:
        if self.takeover.loss is None:  # otherwise, the other nodes have to stay healthy
            self._bench.inject(faults.Kill(trio.current_time(), host, 0.5))

    @contextmanager
    def working(self, host: str, job: Job, name: str) -> Generator[None]:
        run = self.tables.of_job[job.number]
        uid = self._server.systems[host]._runtime.uid
        run.steps.append(uid)
        try:
            if self._bench.observer.has_not_crashed(host):
                self._bench.observer.note(host, f"the step {name} of {run} starts")
                self.claims.step_started(run, name, uid)
                self.limits.check_steps(run)
                self.takeover.step_started(run)
            yield
        finally:
            run.steps.remove(uid)

    def planned(self, workflow_id: str, planned_time: datetime | None) -> None:
        self.times.saw(workflow_id, planned_time)


class Traffic(Invariant):
    """The callers and the operators on all hosts. In the end, it waits until all has run, and the queues are empty."""

    name = "F2, J3 all jobs end"

    def __init__(self, bench: Bench, server: StoreServer, oracles: Oracles, rate: float) -> None:
        self._server, self._oracles, self._tables, self._rate = server, oracles, oracles.tables, rate
        self._rng = bench.sim.rng("calls")
        self._figures = Counter[str]()
        self._accepted: set[tuple[str, str]] = set()  # the workflows that a call has promised
        self._in_doubt: set[Job | None] = set()  # their starts may still be repeated
        self._repairs_all = False
        self._duties: dict[str, Action] = {}  # by their subject; any host repeats them until they succeed
        self._busy: set[str] = set()
        self._duties["rounds"] = lambda access: access.schedules.set("rounds", Round, Every(seconds=INTERVAL), argument=6.0)
        # Each plan has only some kinds, because one may hide a bug that another one causes.
        disturbances = [
            self._cancel,
            self._cancel,
            self._delete,
            self._start_hopeless,
            self._change_limits,
            self._pause_queue,
            self._operate_schedule,
        ]
        self._disturbances = self._rng.sample(disturbances, self._rng.randint(2, 5))
        self._scripts = [*SCRIPTS, *self._rng.sample(HARD_SCRIPTS, 5)]

    @asynccontextmanager
    async def on(self, access: Access, host: str) -> AsyncGenerator[None]:
        """Generate load on a node or client while the block is active."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._repeat, access, nursery, self._rate, [self._start, self._start, self._order])
            nursery.start_soon(self._repeat, access, nursery, self._rate, self._disturbances)
            nursery.start_soon(self._repeat, access, nursery, self._rate / 3, [self._start_postcard])
            if (loss := self._oracles.takeover.loss) is not None and host in loss.callers:
                nursery.start_soon(self._try, access, self._start_before_loss)
            nursery.start_soon(self._do_duties, access, nursery)
            yield
            nursery.cancel_scope.cancel()

    async def _repeat(self, access: Access, nursery: trio.Nursery, rate: float, actions: Sequence[Action]) -> None:
        await trio.sleep(self._rng.expovariate(rate))
        while self.observer.healed_at == inf:
            nursery.start_soon(self._try, access, self._rng.choice(actions))
            await trio.sleep(self._rng.expovariate(rate))

    async def _try(self, access: Access, action: Action) -> bool:
        with suppress(AskError, UnknownWorkflowError, UnknownScheduleError, WorkflowEndedError):
            await action(access)
            return True
        return False

    # --- Starts -------------------------------------------------------------------------------------------------------

    def _new_job(self, kind: str, key: str | None, *, is_child: bool = False) -> Job:
        rng, jobs = self._rng, self._oracles.jobs
        has_children = kind != "Chore" and rng.random() < 0.25
        child_key = rng.choice((None, *KEYS))
        children = tuple(self._new_job("Chore", child_key, is_child=True).number for _ in range(2 * has_children))
        earlier = [job.id for job in jobs[-8:] if job.kind == kind and job.id.startswith("job")]
        is_duplicate = not is_child and bool(earlier) and rng.random() < 0.2
        job = Job(
            len(jobs),
            kind,
            rng.choice(earlier) if is_duplicate else f"{'child' if is_child else 'job'} {len(jobs)}",
            key,
            priority=rng.choice((0, 0, 1, -1)),
            delay=rng.uniform(0.1, 4.0) if not is_child and rng.random() < 0.15 else None,
            reuse_id=is_duplicate and rng.random() < 0.5,
            script="children" if has_children else rng.choice(self._scripts),
            seconds=rng.choice((0.0, 0.2, 0.5, 1.0)),
            children=children,
        )
        jobs.append(job)
        self._oracles.order.called[job.number] = trio.current_time()
        return job

    def _new_jobs(self, count: int) -> Iterator[Job]:
        kinds = self._rng.choice((("Letter", "Parcel"), ("Chore",)))
        keys = self._rng.sample(KEYS if "Letter" in kinds else (None, None, None, "ann"), 2)
        return (self._new_job(self._rng.choice(kinds), self._rng.choice(keys)) for _ in range(count))

    async def _start(self, access: Access) -> None:
        for job in self._new_jobs(self._rng.randint(1, 2)):
            await self._start_job(access, job)

    async def _start_job(self, access: Access, job: Job) -> None:
        handle = access.workflow(CLASSES[job.kind], job.id)
        failures = self._server.failures
        self._in_doubt.add(job)
        is_new = await handle.start(job.number, key=job.key, priority=job.priority, delay=job.delay, reuse_id=job.reuse_id)
        if self._server.failures == failures:
            self._in_doubt.remove(job)
        self._figures["direct starts" if is_new else "duplicate starts"] += 1
        self._accepted.add((job.kind, job.id))

    async def _start_postcard(self, access: Access) -> None:
        handle = await access.job(postcard).start(self._rng.choice((0.0, 1.0, 6.0)))
        self._figures["jobs without a limit"] += 1
        self._accepted.add(("Postcard", handle.id))

    async def _start_before_loss(self, access: Access) -> None:
        """Start enough jobs that each node is likely to have one when the loss starts."""
        await trio.sleep_until(LOSS_AT - 1.0)
        for _ in range(6):
            await access.job(postcard).start(6.0)
            await trio.sleep(0.1)

    async def _start_hopeless(self, access: Access) -> None:
        """Start a type that no node serves, or store an argument that none can decode."""
        number = len(self._oracles.jobs)
        job = Job(number, self._rng.choice(("Telegram", "Chore")), f"hopeless {number}", script="wrong argument")
        self._oracles.jobs.append(job)
        self._oracles.order.called[number] = trio.current_time()
        if job.kind == "Telegram":
            await self._start_job(access, job)
            self._figures["starts of an unknown type"] += 1
        else:
            start = encode_record(RunStart(msgspec.msgpack.encode(str(number))))
            await self._apply(RunCommand("start", job.kind, job.id, start, job.id, queue="chores", retention=inf))

    async def _apply(self, command: RunCommand) -> None:
        """Change the store as the command line does, without a hint to the nodes."""
        await self._server.runs.apply([command])
        self._oracles.on_store_changed()

    async def _order(self, access: Access) -> None:
        jobs = list(self._new_jobs(self._rng.randint(2, 4)))
        await access.entity(Clerk, self._rng.choice(("front", "back"))).order([job.number for job in jobs])
        self._accepted.update((job.kind, job.id) for job in jobs)

    # --- Operators ----------------------------------------------------------------------------------------------------

    def _unfinished_runs(self) -> list[Run]:
        return [run for run in self._tables.unfinished() if run.job is not None]

    async def _cancel(self, access: Access) -> None:
        if runs := self._unfinished_runs():
            run, force = self._rng.choice(runs), self._rng.random() < 0.3
            self._figures["forced cancellations" if force else f"cancellations while {run.status}"] += 1
            await access.workflow(CLASSES[run.kind], run.id).cancel(force=force)

    async def _delete(self, access: Access) -> None:
        """Delete a workflow whose start is over. Only the row of a workflow makes a repetition of its start harmless."""
        runs = [run for run in self._unfinished_runs() if run.job not in self._in_doubt]
        if runs := [run for run in runs if run.status != "queued" or self._rng.random() < 0.4]:
            run = self._rng.choice(runs)
            self._figures[f"deletions while {run.status}"] += 1
            self.observer.note("", f"{run} is deleted")
            await self._apply(RunCommand("delete", run.kind, run.id))

    async def _change_limits(self, access: Access) -> None:
        queue, limit, per_key = self._rng.choice(list(DECLARED)), self._rng.choice((1, 2, 4, None)), self._rng.choice((1, 2))
        self._figures["changes of limits"] += 1
        if self._rng.random() < 0.25:
            await access.queues.reset_limits(queue)
        else:
            await access.queues.set_limits(queue, limit=limit, limit_per_key=per_key)

    async def _pause_queue(self, access: Access) -> None:
        queue = self._rng.choice(list(DECLARED))
        await access.queues.pause(queue)
        self._figures["pauses of queues"] += 1
        await trio.sleep(self._rng.uniform(0.5, 3.0))
        await self._resume_queue(queue, access)

    async def _resume_queue(self, queue: str, access: Access) -> None:
        await access.queues.resume(queue)

    async def _operate_schedule(self, access: Access) -> None:
        name = self._rng.choice(list(SCHEDULED))
        if self._rng.random() < 0.5:
            self._accepted.add((SCHEDULED[name], await access.schedules.trigger(name)))
            self._figures["triggers"] += 1
        else:
            await access.schedules.pause(name)
            self._figures["pauses of schedules"] += 1
            await trio.sleep(self._rng.uniform(0.5, 5.0))
            await access.schedules.resume(name)

    async def _do_duties(self, access: Access, nursery: trio.Nursery) -> None:
        while True:
            is_calm = self.observer.healed_at < inf
            await trio.sleep(self._rng.uniform(0.2, 1.0) * (1 if is_calm else 3))
            for run in self._tables.unfinished():
                self._look_after(run, is_calm=is_calm)
            for subject in sorted(self._duties.keys() - self._busy):
                self._busy.add(subject)
                nursery.start_soon(self._do_duty, access, subject)

    async def _do_duty(self, access: Access, subject: str) -> None:
        duty = self._duties[subject]
        try:
            if await self._try(access, duty) and self._duties[subject] is duty:
                del self._duties[subject]
        finally:
            self._busy.discard(subject)

    def _look_after(self, run: Run, *, is_calm: bool) -> None:
        subject = f"{run.kind}/{run.id}"
        if needs_operator(run) and (self._repairs_all if is_calm else self._rng.random() < 0.2):
            self._duties.setdefault(subject, partial(self._repair, run))
        elif run.script == "message" and run.row.entries > 1 and not run.is_signed:
            self._duties.setdefault(subject, partial(self._sign, run))

    async def _repair(self, run: Run, access: Access) -> None:
        """Resume a paused workflow, mostly after a repair. End one that can never run."""
        if run.is_over or not needs_operator(run):
            return
        classes: dict[str, Any] = {**CLASSES, "Postcard": postcard, "Collection": Collection, "Round": Round}
        handle = access.workflow(classes[run.kind], run.id)
        if run.script == "wrong argument":
            await handle.cancel(force=run.kind != "Telegram")
            return
        if run.job is not None and (self._repairs_all or self._rng.random() < 0.7):
            self._oracles.repaired.add(run.job.number)
        run.resumes += 1
        await handle.resume()

    async def _sign(self, run: Run, access: Access) -> None:
        """Store the message just before the node releases the waiting run, so that it has not seen the message."""
        await trio.sleep_until(run.changed + SHORT_WAIT - 3 * LATENCY)
        handle = access.workflow(CLASSES[run.kind], run.id)
        assert isinstance(handle, RunHandle)
        if not run.is_over:
            await self._apply(handle.as_tell("send", (Signature(),), {}))
            run.is_signed = True
            self._figures["messages"] += 1

    # --- The end ------------------------------------------------------------------------------------------------------

    async def at_rest(self) -> None:
        deadline = trio.current_time() + RECOVERY
        await self._wait(deadline, self._stopped_schedules)
        await self._wait(deadline, self._unfinished)
        self._repairs_all = True
        await self._wait(deadline, self._unfinished)
        for queue in await self._server.runs.queues():
            if queue.queued or queue.running or queue.paused or queue.retrying:
                self.fail(f"{queue} still counts workflows")

    async def _wait(self, deadline: float, problems: Callable[[], Iterator[str]]) -> None:
        while any(problems()) and trio.current_time() < deadline:  # noqa: ASYNC110
            await trio.sleep(0.25)
        if found := list(problems()):
            queues = {queue: self._tables.rules(queue) for queue in DECLARED}
            self.fail(f"{'; '.join(found)}. The queues: {queues}")

    def _resume_queues(self) -> None:
        """A call that has timed out may take effect later, so this looks at the store."""
        for queue in DECLARED:
            if self._tables.rules(queue).is_paused:
                self._duties[queue] = partial(self._resume_queue, queue)

    def _stopped_schedules(self) -> Iterator[str]:
        self._resume_queues()
        for name in SCHEDULED:
            if not self._oracles.times.has_passed(name, self.observer.healed_at):
                if self._tables.schedules[name].get("is_paused"):
                    self._duties.setdefault(name, partial(_resume_schedule, name))
                yield f"the schedule {name} does not continue"

    def _unfinished(self) -> Iterator[str]:
        self._resume_queues()
        for name in SCHEDULED:
            if not self._tables.schedules[name].get("is_paused"):
                self._duties.setdefault(name, partial(_pause_schedule, name))
                yield f"the schedule {name} cannot be paused"
        for run in self._tables.unfinished():
            expects_message = run.script == "message" and run.row.place
            if self._repairs_all or expects_message or not self._oracles.progress.is_held_up(run):
                yield f"{run} has not ended"
        yield from (f"{queue} is paused" for queue in DECLARED if self._tables.rules(queue).is_paused)
        yield from (f"{each} has not started" for each in self._accepted - self._tables.latest.keys())
        waiting = "SELECT kind, id FROM casty_message WHERE name = '' UNION SELECT kind, id FROM casty_outbox"
        yield from (f"a message waits for {recipient}" for recipient in self._tables.select(waiting))

    def report(self) -> Mapping[str, float]:
        endings = Counter(run.status for run in self._tables.runs.values() if run.job is not None)
        children = sum(run.id.startswith("child") for run in self._tables.runs.values())
        more = {"told starts": len(self._tables.told), "children": children, "store failures": self._server.failures}
        return {**self._figures, **endings, **more}


async def _resume_schedule(name: str, access: Access) -> None:
    await access.schedules.resume(name)


async def _pause_schedule(name: str, access: Access) -> None:
    await access.schedules.pause(name)


def jobs(bench: Bench, *, rate: float = 0.3) -> NodeProgram:
    """Setup of the simulated runs. Each host starts jobs ``rate`` times per second, and disturbs them as often.

    Examples:
        >>> run_plan(jobs, SWARM.plan(seed=7))
    """
    server = StoreServer(bench)
    oracles = Oracles(bench, server)
    traffic = bench.observer.add(Traffic(bench, server, oracles, rate))
    releases = bench.sim.rng("releases")

    def serve(system: ClusteredActorSystem, host: str) -> None:
        is_new_release = host == bench.names[0] or releases.random() < 0.5
        for kind in ("Letter", "Parcel", "Chore"):
            system.serve(CLASSES[kind], oracles, host, is_new_release=is_new_release)
        system.serve(Collection, oracles)
        system.serve(Round, oracles)
        system.serve(postcard)
        system.serve(Clerk, oracles)

    return nodes_and_client(bench, server, serve, traffic.on)
