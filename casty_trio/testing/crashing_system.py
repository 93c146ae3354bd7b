"""`CrashingSystem`, the system of a scenario in `check_workflow`. It outlives the crash of its node, as a client would."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from functools import partial
from itertools import count
from typing import Any, Final, ParamSpec, TypeVar, cast

import anyio
from anyio.abc import TaskGroup

from casty_trio.actors.keyed_asks import AskKey, KeyedMessage
from casty_trio.entities.entity import Entity
from casty_trio.entities.entity_type import EntityType
from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.options import EntityBase, options_of as entity_options_of
from casty_trio.env import Env
from casty_trio.errors import SystemClosedError, UsageError, WaitTimeoutError
from casty_trio.model.ref import ActorRef
from casty_trio.testing.crashing_node import Course, CrashingNode, CrashingStore
from casty_trio.testing.simulation import SimulatedHost
from casty_trio.transport.messages import ShardQuery
from casty_trio.validation import check_seconds
from casty_trio.workflows.access import WorkflowAccess
from casty_trio.workflows.results import ReadWorkflow, WorkflowReply
from casty_trio.workflows.workflow import Workflow, as_seconds, is_workflow, options_of

P = ParamSpec("P")
T = TypeVar("T")

Serve = Callable[[CrashingNode], None]

MOST_TIMERS: Final = 1_000
"""The number of times that ``result()`` moves the time to the next timer before it gives up."""


class CrashingSystem(WorkflowAccess):
    """The system that `check_workflow` passes to a scenario. Its node crashes, and another one takes over at once.

    ``entity``, ``workflow``, ``find`` and ``history`` work as on any system. Each call takes effect once, and returns when
    workflows wait or have ended. The time stands still, except in `advance` and in ``result()`` of a workflow.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._gateway = _Gateway(process)

    @property
    def _entities(self) -> EntityGateway:
        return self._gateway

    def serve(self, cls: Callable[P, Entity[Any] | Workflow[Any, Any]], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """See `ClusteredActorSystem.serve`. The node after the crash gets the same arguments, so fakes keep their data."""
        self._process.node.serve(cls, *args, **kwargs)
        self._process.served[_type_name(cls)] = lambda node: node.serve(cls, *args, **kwargs)

    def serve_after_crash(
        self, cls: Callable[P, Entity[Any] | Workflow[Any, Any]], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Let the node after the crash serve a new version of a class, as after a deploy. Call it after `serve`.

        Raises:
            UsageError: no class with the same name is served.

        Examples:
            >>> system.serve(old.Checkout, payments)
            >>> system.serve_after_crash(Checkout, payments, mailer)
        """
        name, served = _type_name(cls), self._process.served
        if name not in served:
            raise UsageError(
                f"serve_after_crash replaces the served class with the same name, and there is no {name!r} among "
                f"{list(served)}: serve the old version first, and give both classes the same name="
            )
        served[name] = lambda node: node.serve(cls, *args, **kwargs)
        self._process.has_new_version = True

    def now(self) -> datetime:
        """Return the time of the system in UTC. It begins with the same value in each run."""
        return self._process.node.now()

    async def advance(self, time: float | timedelta) -> None:
        """Move the time forward by seconds or a `timedelta`; see `TestSystem.advance`."""
        check_seconds("the time to advance", as_seconds(time), finite=True)
        process = self._process
        end = process.store.clock.time + as_seconds(time)
        while (due := process.node.next_timer()) is not None and due < end:
            await process.move_to(due)
        await process.move_to(end)


def _type_name(cls: Any) -> str:
    return options_of(cls).name if is_workflow(cls) else entity_options_of(cls).name


class Process:
    """Runs a node, and the next one after its crash.

    Attributes:
        served: for each type, the function that serves it on the next node.
        has_new_version: whether the next node serves another class than the first one.
    """

    node: CrashingNode

    def __init__(self, host: SimulatedHost, course: Course, tasks: TaskGroup) -> None:
        self.store: CrashingStore = CrashingStore()
        self.served: dict[str, Serve] = {}
        self.has_new_version: bool = False
        self._host = host
        self._course = course
        self._tasks = tasks
        self._calls: set[anyio.CancelScope] = set()
        self._turn = anyio.Lock()

    async def start(self) -> None:
        """Start a node, unless one runs."""
        async with self._turn:
            if self._host.alive:
                return
            await self._host.wait_ended()
            self.node, has_started = CrashingNode(self.store, self._host, self._course), anyio.Event()
            self._tasks.start_soon(self._host.run, partial(self._run_node, has_started))
            await has_started.wait()
            for serve in self.served.values():
                serve(self.node)
            self.node.review_now()

    async def _run_node(self, has_started: anyio.Event, env: Env, name: str) -> None:
        async with self.node:
            has_started.set()
            try:
                await anyio.sleep_forever()
            finally:
                for scope in self._calls:
                    scope.cancel()

    async def call(self, work: Callable[[CrashingNode], Awaitable[T]]) -> T:
        """Call a function with the node, and again with the next one if it crashes meanwhile."""
        while True:
            await self.start()
            scope, crashes = anyio.CancelScope(), self._host.crashes
            self._calls.add(scope)
            try:
                with scope:
                    result = await work(self.node)
                    if self._host.crashes == crashes:
                        return result
            except Exception:
                if self._host.crashes == crashes:
                    raise
            finally:
                self._calls.remove(scope)
            if self._host.crashes == crashes:
                raise SystemClosedError("the node of the scenario has ended")

    async def settle(self) -> None:
        await self.call(CrashingNode.settle)

    async def move_to(self, time: float) -> None:
        await self.call(lambda node: node.move_to(time))
        await self.settle()


def _pair_as_ref(type_name: str, entity_id: str) -> ActorRef[Any]:
    return cast("ActorRef[Any]", (type_name, entity_id))


class _Gateway(EntityGateway):
    """Sends the calls and queries of a scenario to the node that runs. Its refs are pairs of a type's name and an id."""

    def __init__(self, process: Process) -> None:
        node = process.node
        super().__init__(node.runtime, node.gateway.codec, self._ask, _pair_as_ref)
        self._process = process
        self._numbers = count()
        self._first = node.gateway  # reading the classes again would take a tenth of each run
        self.wrapped_types = self._first.wrapped_types

    def type_of(self, cls: type[EntityBase[Any]]) -> EntityType:
        return self._first.type_of(cls)

    async def _ask(self, ref: Any, new_message: Callable[[Any], Any], timeout: float, watch: bool) -> Any:
        key = AskKey(f"scenario#{next(self._numbers)}", b"", 0)

        def with_key(reply_to: ActorRef[Any]) -> KeyedMessage:
            message = new_message(reply_to)
            return message if isinstance(message, KeyedMessage) else KeyedMessage(key, message)

        reply = await self._process.call(lambda node: node.gateway.ask(node.entity_ref(*ref), with_key, timeout, watch))
        await self._process.settle()  # otherwise, the next call would race with the workflow
        return reply

    async def query(
        self, type_name: str, entity_id: str, query: ShardQuery, *, is_known: bool = False, needs_owner: bool = False
    ) -> Any:
        def read(query: ShardQuery) -> Awaitable[Any]:
            return self._process.call(lambda node: node.gateway.query(type_name, entity_id, query))

        if query == ReadWorkflow(waits=True):
            await self._move_to_end(f"{type_name}/{entity_id}", partial(read, ReadWorkflow(waits=False)))
        return await read(query)

    async def _move_to_end(self, name: str, read: Callable[[], Awaitable[WorkflowReply]]) -> None:
        """Fire timers until a workflow has ended or is paused."""
        timers = 0
        while (info := (await read()).info) is not None and info.status == "running":
            due, timers = self._process.node.next_timer(), timers + 1
            if due is None or timers > MOST_TIMERS:
                raise WaitTimeoutError(
                    f"the workflow {name} does not end, because it waits for {', '.join(info.waits_for)}: let the "
                    "scenario send the message or cancel the workflow before it awaits result()"
                )
            await self._process.move_to(due)
