"""Random trees of actors with random operations, and checks of their messages, watches and hooks (L3, L4, L6, L10)."""

import contextlib
import functools
import re
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, cast

import anyio
from anyio.abc import TaskGroup

from casty_trio import (
    ActorStopped,
    ActorSystem,
    AllForOneStrategy,
    Backoff,
    Behavior,
    Behaviors,
    Directive,
    Mailbox,
    OneForOneStrategy,
    RestForOneStrategy,
    SupervisionStrategy,
    Terminated,
)
from casty_trio.actors import Env
from casty_trio.errors import AskError, MailboxFullError, StashFullError, SystemClosedError
from casty_trio.events import ActorStarted, DeadLetter
from casty_trio.settings import ActorSettings
from casty_trio.testing import Simulation, wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Ref, assert_no_message_lost, assert_nothing_is_left
from tests.actors.supervised_actors import Boom
from tests.helpers.event_loops import running_tasks
from tests.helpers.internals import message_counts, runtime_of

MAX_DEPTH = 3
OPERATIONS = {
    "nothing": 6,
    "fail": 3,
    "stop": 1,
    "reply": 2,
    "stash": 4,
    "unstash": 3,
    "become": 2,
    "unhandled": 1,
    "spawn": 2,
    "stop child": 1,
    "watch": 5,
    "unwatch": 2,
    "timer": 3,
    "cancel": 1,
    "task": 2,
    "failing task": 1,
    "pipe": 2,
    "adapter": 2,
    "tell": 3,
    "wait": 2,
    "hang": 1,
    "ask": 2,
    "fail late": 1,
}
HOOK_ORDER = re.compile("s*(rR?)*p")
"""pre_start until it succeeds, any number of restarts, and post_stop. A restart may be cancelled after pre_restart."""


@dataclass(frozen=True)
class Job:
    """A message with a number of its own. It must be handled once, or become a dead letter once."""

    number: int
    operation: str
    reply_to: Ref | None = None


class Tracker:
    """Records messages, watches and hooks of all actors, and collects errors."""

    def __init__(self, system: ActorSystem, rng: Random) -> None:
        self.system = system
        self.rng = rng
        self.refs: list[Ref] = []
        self.sent = 0
        self.found = Counter[int]()
        self.watching = set[tuple[Any, Any]]()
        self.terminated = 0
        self.children_of: dict[Ref, Any] = {}
        self.hooks = defaultdict[Ref, str](str)
        self.started, self.stopped = Counter[Ref](), Counter[Ref]()
        self.errors: list[str] = []
        self._publish = runtime_of(system).event_stream.publish
        runtime_of(system).event_stream.publish = self.on_event  # type: ignore[method-assign] # works also while cancelled

    def on_event(self, event_type: Any, *fields: Any) -> None:
        """Record an event of the runtime before it is published."""
        if event_type is ActorStarted:
            self.started[fields[0]] += 1
        elif event_type is ActorStopped:
            self.stopped[fields[0]] += 1
            if (children := fields[0].cell.children) is not None and children.cells:
                self.errors.append(f"{fields[0]} stopped before {list(children.cells)}")
        elif event_type is DeadLetter and isinstance(fields[0], Job):
            self.found[fields[0].number] += 1
        self._publish(event_type, *fields)

    def new_job(self, operation: str | None = None, reply_to: Ref | None = None) -> Job:
        """A message that must be accounted for."""
        self.sent += 1
        if operation is None:
            operation = self.rng.choices(list(OPERATIONS), list(OPERATIONS.values()))[0]
        return Job(self.sent, operation, reply_to)

    def tell(self, ref: Ref) -> None:
        """Send a job. A rejected message becomes a dead letter, and is accounted for too."""
        with contextlib.suppress(MailboxFullError):
            ref.tell(self.new_job())

    async def ask(self, ref: Ref) -> None:
        """Ask an actor. The ask must end, whatever happens to the actor."""
        with contextlib.suppress(AskError, SystemClosedError):
            await self.system.ask(
                ref, lambda reply_to: self.new_job(None, reply_to), timeout=2, watch=self.rng.random() < 0.5
            )

    def random_ref(self) -> Ref:
        """The ref of a random actor, which may have stopped."""
        return self.rng.choice(self.refs)

    def watch(self, ctx: Ctx, target: Ref) -> None:
        """Watch an actor, and expect a `Terminated` signal from now on."""
        if target != ctx.self:
            ctx.watch(target)
            self.watching.add((ctx.self, target))

    def on_terminated(self, ctx: Ctx, signal: Any) -> None:
        """Check that the signal is expected, and that the actor has stopped."""
        assert isinstance(signal, Terminated)
        self.terminated += 1
        if (ctx.self, signal.ref) not in self.watching:
            self.errors.append(f"{ctx.self} got a Terminated signal of {signal.ref}, which it does not watch")
        self.watching.discard((ctx.self, signal.ref))
        if not self.stopped[signal.ref]:
            self.errors.append(f"{ctx.self} got a Terminated signal of {signal.ref}, which is running")

    def forget_old_children(self, ctx: Ctx) -> None:
        """Remove the watches of children that belong to the incarnation before a restart."""
        children = self.children_of.pop(ctx.self, None)
        self.watching -= {
            (watcher, target) for watcher, target in self.watching if watcher == ctx.self and target.cell.parent is children
        }

    def check_watches(self) -> None:
        """When no task can run, all watchers of stopped actors must have received their signal."""
        for watcher, target in self.watching:
            busy = watcher.cell.busy_since is not None  # its handler never returns
            if self.stopped[target] and not self.stopped[watcher] and not busy:
                self.errors.append(f"{watcher} got no Terminated signal of {target}")

    def check_final_state(self) -> None:
        """Check the counts of all actors, messages and hooks after the system has closed."""
        self.errors += [f"{ref} stopped {count} times" for ref, count in self.stopped.items() if count != 1]
        self.errors += [f"{ref} started {count} times" for ref, count in self.started.items() if count != 1]
        self.errors += [f"{ref} never stopped" for ref in self.refs if not self.stopped[ref]]
        self.errors += [f"{number}: found {self.found[number]} times" for number in self.not_found_once()]
        self.errors += [f"hooks of {ref}: {ran}" for ref, ran in self.hooks.items() if not HOOK_ORDER.fullmatch(ran)]
        assert_nothing_is_left(self.system)
        assert self.errors == []

    def not_found_once(self) -> list[int]:
        """The numbers of messages that were lost, or found more than once."""
        return [number for number in range(1, self.sent + 1) if self.found[number] != 1]


class TreeFactory:
    """Creates the behaviours of the actors."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.rng = tracker.rng
        self.strategies = [self.random_strategy() for _ in range(6)]

    def random_strategy(self) -> SupervisionStrategy:
        rng = self.rng
        directives = [Directive.restart] * 5 + [Directive.resume] * 2 + [Directive.stop, Directive.escalate]
        kind = rng.choice([OneForOneStrategy, OneForOneStrategy, AllForOneStrategy, RestForOneStrategy])
        backoff = Backoff(0.5, 2.0) if rng.random() < 0.3 else None
        decider = (lambda failure: rng.choice(directives)) if rng.random() < 0.7 else None
        return kind(max_restarts=rng.randrange(5), within=rng.choice([1.0, 60.0]), backoff=backoff, decider=decider)

    def spawn_child(self, ctx: Ctx, depth: int) -> None:
        """Spawn a child with a random mailbox, unless the actor is stopping."""
        rng = self.rng
        mailbox = (
            Mailbox(rng.randint(1, 4), rng.choice(["drop_new", "drop_oldest", "reject"])) if rng.random() < 0.3 else None
        )
        try:
            ref: Any = ctx.spawn(self.random_behavior(depth), mailbox=mailbox)
        except SystemClosedError:
            return
        self.tracker.refs.append(ref)
        self.tracker.children_of[ctx.self] = ref.cell.parent
        if rng.random() < 0.5:
            self.tracker.watch(ctx, ref)

    def random_behavior(self, depth: int) -> Behavior[Any]:
        """An actor with children, and with hooks and supervision in random order."""
        rng = self.rng
        behavior = Behaviors.setup(functools.partial(self.setup, depth))
        wrappers: list[Any] = [self.with_random_hooks] * (rng.random() < 0.6) + [self.supervised] * (rng.random() < 0.7)
        rng.shuffle(wrappers)
        for wrap in wrappers:
            behavior = wrap(behavior)
        return behavior

    def supervised(self, behavior: Behavior[Any]) -> Behavior[Any]:
        return Behaviors.supervise(behavior, self.rng.choice(self.strategies))

    def with_random_hooks(self, behavior: Behavior[Any]) -> Behavior[Any]:
        """Add hooks that may wait or fail."""

        async def hook(letter: str, ctx: Ctx, *_: Exception) -> None:
            self.tracker.hooks[ctx.self] += letter
            if self.rng.random() < 0.2:
                await anyio.sleep(0.25)
            if self.rng.random() < 0.05:
                raise Boom(letter)

        names = {"pre_start": "s", "post_stop": "p", "pre_restart": "r", "post_restart": "R"}
        return Behaviors.with_lifecycle(behavior, **{name: functools.partial(hook, names[name]) for name in names})

    def setup(self, depth: int, ctx: Ctx) -> Behavior[Any]:
        """Spawn children, and perhaps fail."""
        self.tracker.forget_old_children(ctx)
        for _ in range(self.rng.randint(0, 2) if depth < MAX_DEPTH else 0):
            self.spawn_child(ctx, depth + 1)
        if self.rng.random() < 0.04:
            raise Boom("setup")
        return self.executor(depth, self.rng.random() < 0.5)

    def executor(self, depth: int, waits: bool) -> Behavior[Any]:
        """A behaviour that executes jobs, in a plain or a coroutine handler."""

        def receive(ctx: Ctx, job: Any) -> Any:
            if not isinstance(job, Job):
                return None  # a message of a timer or a pipe
            self.tracker.found[job.number] += 1
            return self.execute(ctx, job, depth, waits)

        async def receive_async(ctx: Ctx, job: Any) -> Any:
            result = receive(ctx, job)
            if isinstance(job, Job):
                try:
                    await self.execute_async(ctx, job.operation)
                except anyio.get_cancelled_exc_class():
                    if (
                        cast("Any", ctx.self).cell.current.slot is None
                    ):  # an ask fails; any other message becomes a dead letter
                        self.tracker.found[job.number] -= 1
                    raise
            return result

        return Behaviors.receive(receive_async if waits else receive, self.tracker.on_terminated)

    async def execute_async(self, ctx: Ctx, operation: str) -> None:
        """Execute an operation that needs a coroutine."""
        match operation:
            case "wait":
                await anyio.sleep(0.3)
            case "hang":
                await anyio.sleep_forever()
            case "ask":
                if (ref := self.tracker.random_ref()) != ctx.self:
                    await self.tracker.ask(ref)
            case "fail late":
                await anyio.sleep(0.1)
                raise Boom("late")
            case _:
                await anyio.lowlevel.checkpoint()

    def execute(self, ctx: Ctx, job: Job, depth: int, waits: bool) -> Any:
        """Execute an operation that a plain function can do."""
        match job.operation:
            case "fail":
                raise Boom(job.number)
            case "stop":
                return Behaviors.stopped()
            case "unhandled":
                return Behaviors.unhandled()
            case "become":
                return self.executor(depth, not waits)
            case "reply" if job.reply_to is not None:
                job.reply_to.tell(job.number)
            case "stash":
                ctx.stash.add(Job(job.number, "nothing", job.reply_to))
                self.tracker.found[job.number] -= 1
            case "unstash":
                ctx.stash.unstash_all()
            case "spawn" if depth < MAX_DEPTH:
                self.spawn_child(ctx, depth + 1)
            case _:
                self.execute_outside(ctx, job.operation)
        return None

    def execute_outside(self, ctx: Ctx, operation: str) -> None:
        """Execute an operation that affects other actors, or that continues after the handler."""
        rng, tracker = self.rng, self.tracker
        name = rng.choice("ab")
        match operation:
            case "stop child":
                self.stop_child(ctx)
            case "watch":
                tracker.watch(ctx, tracker.random_ref())
            case "unwatch":
                if (target := tracker.random_ref()) != ctx.self:
                    ctx.unwatch(target)
                    tracker.watching.discard((ctx.self, target))
            case "timer":
                rng.choice([ctx.timers.once, ctx.timers.periodic])(name, rng.choice([0.1, 0.5]), "tick")
            case "cancel":
                ctx.timers.cancel(name)
            case "adapter":
                with contextlib.suppress(MailboxFullError):
                    ctx.adapter(lambda job: job if rng.random() < 0.9 else self.fail_in_adapter(job)).tell(tracker.new_job())
            case "tell":
                tracker.tell(tracker.random_ref())
            case _:
                self.start_task(ctx, operation)

    def fail_in_adapter(self, job: Job) -> Any:
        """A message whose adapter fails counts as handled."""
        self.tracker.found[job.number] += 1
        raise Boom("adapter")

    def stop_child(self, ctx: Ctx) -> None:
        """Stop a random child of the current incarnation."""
        own: list[Any] = [ref for ref in self.tracker.refs if ref.path.rpartition("/")[0] == ctx.self.path]
        ref = self.rng.choice(own) if own else None
        if ref is not None and ref.cell.parent is ctx._cell.children:  # type: ignore[attr-defined] # the test needs its children
            ctx.stop(ref)

    def start_task(self, ctx: Ctx, operation: str) -> None:
        """Start a background task or a pipe."""

        async def task(fails: bool) -> str:
            await anyio.sleep(0.2)
            if fails:
                raise Boom("task")
            return "piped"

        try:
            if "task" in operation:
                ctx.start_soon(task, "failing" in operation)
            elif operation == "pipe":
                ctx.pipe_to_self(task(self.rng.random() < 0.2))
        except SystemClosedError:
            pass


async def simulated_scenario(end: str, sim: Simulation) -> int:
    return await scenario(end, sim.rng("forest"), sim.env("node"), sim.record)


async def scenario(end: str, rng: Random, env: Env | None = None, record: Callable[..., object] = print) -> int:
    """Run one system from start to end. Returns the number of `Terminated` signals."""
    before = running_tasks()
    system = ActorSystem(settings=ActorSettings(batch=8, grace=1.0, hook_timeout=0.5, stash_capacity=3), env=env)
    tracker = Tracker(system, rng)
    factory = TreeFactory(tracker)
    outcome = "normally"
    with anyio.CancelScope() as scope:
        try:
            async with system, anyio.create_task_group() as nursery:
                for _ in range(3):
                    tracker.refs.append(system.spawn(factory.random_behavior(0)))
                await disturb(tracker, nursery)
                if end == "cancel":
                    scope.cancel()
                if end == "raise":
                    raise KeyError
                await anyio.sleep(30)
                await wait_all_tasks_blocked()
                assert_no_message_lost(system)
                tracker.check_watches()
        except* (Boom, KeyError, StashFullError) as group:
            outcome = "by " + ", ".join(sorted({type(error).__name__ for error in flatten_group(group)}))
    assert running_tasks() == before
    tracker.check_final_state()
    record(outcome, tracker.sent, tracker.terminated, message_counts(system).dead)
    return tracker.terminated


def flatten_group(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    """The exceptions in a nested exception group."""
    found: list[BaseException] = []
    for error in group.exceptions:
        found += flatten_group(error) if isinstance(error, BaseExceptionGroup) else [error]
    return found


async def disturb(tracker: Tracker, nursery: TaskGroup) -> None:
    """Send messages and asks to random actors, and stop some of them."""
    rng, system = tracker.rng, tracker.system
    for _ in range(rng.randint(10, 60)):
        ref = tracker.random_ref()
        match rng.randrange(12):
            case 0 | 1:
                await anyio.sleep(rng.choice([0.0, 0.1, 1.0]))
            case 2:
                await wait_all_tasks_blocked()
                assert_no_message_lost(system)
            case 3 | 4:
                nursery.start_soon(tracker.ask, ref)
            case 5 if rng.random() < 0.3:
                nursery.start_soon(functools.partial(system.stop, ref, grace=rng.choice([0.0, 0.3])))
            case 6:
                for _ in range(10):
                    tracker.tell(ref)
            case _:
                tracker.tell(ref)
