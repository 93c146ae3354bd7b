"""Setup for queues and schedules: three nodes and a client that start and disturb the jobs of `tests.sim.post_office`.

    python -m tests.sim.swarm --program tests.sim.jobs:jobs --swarm tests.sim.jobs:SWARM --seeds 0..300

The faults are those of `tests.sim.workflows`. Operators also cancel, delete and resume workflows, pause queues and
schedules, and change limits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import datetime
from functools import partial
from math import inf
from typing import Final

import trio

from casty_trio import AskError, ClusteredActorSystem, Every
from casty_trio._workflows.queues.records import QUEUE_TYPE
from casty_trio._workflows.schedules.records import SCHEDULE_TYPE
from casty_trio.errors import UnknownScheduleError, UnknownWorkflowError
from casty_trio.testing._simulation import NodeProgram
from tests.fault_plans.observer import Invariant
from tests.fault_plans.runner import Bench
from tests.sim.job_invariants import DECLARED, SCHEDULED, Endings, Limits, Order, Pauses, PlannedTimes, Rules, Run, Tables
from tests.sim.methods import KINDS, Access, nodes_and_client
from tests.sim.post_office import CLASSES, INTERVAL, QUEUES, Clerk, Collection, Job, Round, Script
from tests.sim.store_server import Caller, StoreServer
from tests.sim.workflows import PLANNED_EVERY, WorkflowSwarm

__all__ = ["SWARM", "jobs"]

SWARM: Final = WorkflowSwarm(KINDS, nodes=(4, 4), length=(21.0, 24.0), calm=1.0, pace=(1.0, 3.5), max_duration=8.0)

RECOVERY: Final = 115.0
"""Seconds after the calm in which all workflows have to end, and the queues have to become empty."""

SCRIPTS: Final[tuple[Script, ...]] = (
    *("step", "step", "step", "step", "sleep", "nothing", "failure"),
    *("bug", "bug beside a step", "stuck step", "stuck branch"),
)

KEYS: Final = ("ann", "ann", "bob", "bob", "cem", "dan")

Action = Callable[[Access], Awaitable[object]]


class Oracles:
    """Passes each commit, and what the workflows see, to the invariants. It is their `tests.sim.post_office.Witness`."""

    def __init__(self, bench: Bench, server: StoreServer) -> None:
        self.jobs: list[Job] = []
        self.repaired: set[int] = set()
        add, self.tables = bench.observer.add, Tables(server, self.jobs)
        self.limits = add(Limits(self.tables, is_planned=not bench.plan.seed % PLANNED_EVERY))
        self.order, self.pauses = add(Order(self.tables)), add(Pauses(self.tables))
        self.endings, self.times = add(Endings(self.tables)), add(PlannedTimes(self.tables))
        server.on_change = self.on_store_changed

    def on_store_changed(self, caller: Caller | None = None) -> None:
        admissions = self.tables.read()
        self.limits.on_store_changed(admissions)
        self.order.on_store_changed()
        self.pauses.on_store_changed(admissions)
        self.endings.on_store_changed()
        self.times.on_store_changed()

    @contextmanager
    def working(self, job: Job) -> Generator[None]:
        self.limits.steps[job] += 1
        try:
            self.limits.step_started(job)
            yield
        finally:
            self.limits.steps[job] -= 1

    def planned(self, workflow_id: str, planned_time: datetime | None) -> None:
        self.times.saw(workflow_id, planned_time)


class Traffic(Invariant):
    """The callers and the operators on all hosts. In the end, it waits until all has run, and the queues are empty."""

    name = "J3 no place leaks"

    def __init__(self, bench: Bench, server: StoreServer, oracles: Oracles, rate: float) -> None:
        self._server, self._oracles, self._tables, self._rate = server, oracles, oracles.tables, rate
        self._rng = bench.sim.rng("calls")
        self._figures = Counter[str]()
        self._accepted: set[tuple[str, str]] = set()  # the workflows that a call has promised
        self._deleted: set[tuple[str, str]] = set()
        self._duties: dict[str, Action] = {}  # by their subject; any host repeats them until they succeed
        self._busy: set[str] = set()
        self._duties["rounds"] = lambda access: access.schedules.set("rounds", Round, Every(seconds=INTERVAL), argument=6.0)
        # Each plan has only some kinds, because one may hide a bug that another one causes.
        disturbances = [
            self._cancel,
            self._cancel,
            self._delete,
            self._change_limits,
            self._pause_queue,
            self._operate_schedule,
        ]
        self._disturbances = self._rng.sample(disturbances, self._rng.randint(2, 5))

    @asynccontextmanager
    async def on(self, access: Access, host: str) -> AsyncGenerator[None]:
        """Generate load on a node or client while the block is active."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._repeat, access, nursery, self._rate, [self._start, self._start, self._order])
            nursery.start_soon(self._repeat, access, nursery, self._rate, self._disturbances)
            nursery.start_soon(self._do_duties, access, nursery)
            yield
            nursery.cancel_scope.cancel()

    async def _repeat(self, access: Access, nursery: trio.Nursery, rate: float, actions: Sequence[Action]) -> None:
        await trio.sleep(self._rng.expovariate(rate))
        while self.observer.healed_at == inf:
            nursery.start_soon(self._try, access, self._rng.choice(actions))
            await trio.sleep(self._rng.expovariate(rate))

    async def _try(self, access: Access, action: Action) -> bool:
        with suppress(AskError, UnknownWorkflowError, UnknownScheduleError):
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
            script="children" if has_children else rng.choice(SCRIPTS),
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
        is_new = await handle.start(job.number, key=job.key, priority=job.priority, delay=job.delay, reuse_id=job.reuse_id)
        self._figures["direct starts" if is_new else "duplicate starts"] += 1
        self._accepted.add((job.kind, job.id))

    async def _order(self, access: Access) -> None:
        jobs = list(self._new_jobs(self._rng.randint(2, 4)))
        await access.entity(Clerk, self._rng.choice(("front", "back"))).order([job.number for job in jobs])
        self._accepted.update((job.kind, job.id) for job in jobs)

    # --- Operators ----------------------------------------------------------------------------------------------------

    def _unfinished_runs(self) -> list[Run]:
        return [run for queue in DECLARED for run in self._tables.unfinished_in(queue)]

    async def _cancel(self, access: Access) -> None:
        if runs := self._unfinished_runs():
            run, force = self._rng.choice(runs), self._rng.random() < 0.3
            self._figures["forced cancellations" if force else f"cancellations while {run.status}"] += 1
            await access.workflow(CLASSES[run.kind], run.id).cancel(force=force)

    async def _delete(self, access: Access) -> None:
        """Delete a workflow behind the back of its queue, or a start that waits for it."""
        runs = self._unfinished_runs()
        runs = [run for run in runs if run.status != "queued" or self._rng.random() < 0.4]
        waiting = sorted(each for each in self._accepted - self._deleted - self._tables.latest.keys() if each[0] in QUEUES)
        if candidates := [*((run.kind, run.id, run.status) for run in runs), *((*each, "told") for each in waiting)]:
            kind, workflow_id, status = self._rng.choice(candidates)
            self._deleted.add((kind, workflow_id))
            self._figures[f"deletions while {status}"] += 1
            self.observer.note("", f"{kind}/{workflow_id} is deleted")
            await self._server.delete(kind, workflow_id)
            self._oracles.on_store_changed()

    async def _change_limits(self, access: Access) -> None:
        queue, limit, per_key = self._rng.choice(list(DECLARED)), self._rng.choice((1, 2, 4, None)), self._rng.choice((1, 2))
        self._figures["changes of limits"] += 1
        if self._rng.random() < 0.25:
            with self._tables.changing(queue, Rules.of(queue, {"is_paused": True})):
                await access.queues.reset_limits(queue)
        else:
            with self._tables.changing(queue, Rules(limit or inf, per_key, is_paused=True)):
                await access.queues.set_limits(queue, limit=limit, limit_per_key=per_key)

    async def _pause_queue(self, access: Access) -> None:
        queue = self._rng.choice(list(DECLARED))
        await access.queues.pause(queue)
        self._figures["pauses of queues"] += 1
        await trio.sleep(self._rng.uniform(0.5, 3.0))
        await self._resume_queue(queue, access)

    async def _resume_queue(self, queue: str, access: Access) -> None:
        with self._tables.changing(queue, Rules(0, 0, is_paused=False)):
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
            for run in self._unfinished_runs():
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
        """Resume a paused workflow, mostly after a repair. End one that waits for a deleted child."""
        assert run.job is not None  # it has a queue
        cls = CLASSES[run.kind]
        if any(("Chore", f"child {each}") in self._deleted for each in run.job.children):
            self._duties[run.run_id] = lambda access: _if_current(run, access.workflow(cls, run.id).cancel, force=True)
        elif run.status == "paused" and (is_calm or self._rng.random() < 0.2):
            if is_calm or self._rng.random() < 0.7:
                self._oracles.repaired.add(run.job.number)
            self._duties[run.run_id] = lambda access: _if_current(run, access.workflow(cls, run.id).resume, force=False)

    # --- The end ------------------------------------------------------------------------------------------------------

    async def at_rest(self) -> None:
        deadline = trio.current_time() + RECOVERY
        await self._wait(deadline, self._stopped_schedules)
        await self._wait(deadline, self._unfinished)
        leaky = {QUEUES[kind] for kind, _ in self._deleted}
        for queue in sorted(leaky.intersection(self._queues_with_tickets())):
            await self._wake_review(queue, deadline)
        await self._wait(deadline, self._unfinished)
        await self._wait(deadline, self._left_over)

    async def _wait(self, deadline: float, problems: Callable[[], Iterator[str]]) -> None:
        while any(problems()) and trio.current_time() < deadline:  # noqa: ASYNC110
            await trio.sleep(0.25)
        if found := list(problems()):
            queues = {queue: self._tables.states[QUEUE_TYPE, queue] for queue in DECLARED}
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
                if self._tables.states[SCHEDULE_TYPE, name].get("is_paused"):
                    self._duties.setdefault(name, partial(_resume_schedule, name))
                yield f"the schedule {name} does not continue"

    def _unfinished(self) -> Iterator[str]:
        self._resume_queues()
        for name in SCHEDULED:
            if not self._tables.states[SCHEDULE_TYPE, name].get("is_paused"):
                self._duties.setdefault(name, partial(_pause_schedule, name))
                yield f"the schedule {name} cannot be paused"
        yield from (f"{run} has not ended" for run in self._tables.runs if not run.is_over)
        yield from (f"{each} has not started" for each in self._accepted - self._deleted - self._tables.latest.keys())
        for recipient in self._tables.select("SELECT DISTINCT kind, id FROM casty_message WHERE name = ''"):
            yield f"a message waits for {recipient}"

    async def _wake_review(self, queue: str, deadline: float) -> None:
        """A queue looks for the places of deleted workflows only while another one waits. With a limit of 1, one does."""
        job = Job(len(self._oracles.jobs), "Letter" if queue == "mail" else "Chore", "probe", "ann", script="nothing")
        self._oracles.jobs.append(job)
        self._oracles.order.called[job.number] = trio.current_time()
        self._figures["probes"] += 1

        async def probe(access: Access) -> None:
            await access.queues.set_limits(queue, limit=1)
            await self._start_job(access, job)

        self._duties[job.kind] = probe
        await self._wait(deadline, lambda: (f"{each} cannot start" for each in {job.kind} & self._duties.keys()))

    def _queues_with_tickets(self) -> list[str]:
        return [name for (name,) in self._tables.select(f"SELECT DISTINCT id FROM casty_item WHERE kind = '{QUEUE_TYPE}'")]

    def _left_over(self) -> Iterator[str]:
        yield from (f"{queue} still has tickets" for queue in self._queues_with_tickets())
        for (kind, name), state in self._tables.states.items():
            if kind == QUEUE_TYPE and any(state.get(count) for count in ("queued", "running", "paused")):
                yield f"{name} still counts workflows"

    def report(self) -> Mapping[str, float]:
        endings = Counter(run.status for run in self._tables.runs if run.job is not None)
        children = sum(run.id.startswith("child") for run in self._tables.runs)
        more = {"told starts": len(self._tables.told), "children": children, "store failures": self._server.failures}
        return {**self._figures, **endings, **more}


async def _if_current(run: Run, call: Callable[..., Awaitable[None]], *, force: bool) -> None:
    if not run.is_over:
        await call(force=force)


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

    def serve(system: ClusteredActorSystem, host: str) -> None:
        for cls in CLASSES.values():
            system.serve(cls, oracles)
        system.serve(Collection, oracles)
        system.serve(Round, oracles)
        system.serve(Clerk, oracles)

    return nodes_and_client(bench, server, serve, traffic.on)
