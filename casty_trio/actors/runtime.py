"""The runtime behind `ActorSystem`: it creates the parts of a system and connects them.

A system enters `ActorRuntime.open` first, then its services, and `ActorRuntime.run_actors` last. So the actors stop first,
children before parents, then the services, and then the tasks that all of them use, such as the one for deadlines.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

from anyio.lowlevel import checkpoint

from casty_trio.actors.ask import AskSlot, AskTurn, Deadlines
from casty_trio.actors.cell import ActorCell
from casty_trio.actors.children import Children
from casty_trio.actors.circular_asks import refuse_self_wait
from casty_trio.actors.context import new_cell
from casty_trio.actors.dead_letters import DeadLetterRef, DeadLetterReporter
from casty_trio.actors.gate import HandlerGate
from casty_trio.actors.interfaces import PersistenceView
from casty_trio.actors.keyed_asks import with_key
from casty_trio.actors.local_refs import LocalRef
from casty_trio.actors.meters import Meters
from casty_trio.actors.policy import ORDINARY, ActorPolicy
from casty_trio.actors.recent_problems import RecentProblems
from casty_trio.actors.refs import AskableRef, ReplySlot
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.actors.slow_actors import SlowActors
from casty_trio.actors.subscriptions import LocalReceptionist, SystemEventStream
from casty_trio.actors.system_shutdown import Shutdown
from casty_trio.actors.task_behavior import TaskRun
from casty_trio.actors.timeout_reasons import Delays
from casty_trio.actors.tracing_switch import open_tracer
from casty_trio.actors.tree import draw
from casty_trio.actors.watchdog import LIBRARIES, Watchdog, log_busy_actors
from casty_trio.env import Env, default_env, entered, running_thread
from casty_trio.errors import ActorStoppedError, SystemClosedError, UsageError
from casty_trio.event_loop import EventLoop, current_time, open_nursery, running_loop
from casty_trio.held_calls import leaving_methods_at_once, method_calls
from casty_trio.logs import LossLog, PrefixedLog, RepeatLog, ThrottledLogger, enable_loggers, library_logger
from casty_trio.model.address import ActorAddress, check_name
from casty_trio.model.behavior import Durable, Instruction, TaskBehavior
from casty_trio.model.context import Behavior, Mailbox, System
from casty_trio.model.deadlines import Expiring, ScheduledCall
from casty_trio.model.events import Event
from casty_trio.model.ref import ActorRef, BroadcastRef
from casty_trio.model.services import ServiceKey
from casty_trio.settings import ASK_TIMEOUT, ActorSettings, Settings, SettingsSection, merge_settings
from casty_trio.validation import check_instance, check_seconds, message_factory_error

if TYPE_CHECKING:
    from casty_trio.actors.spans import Tracer


class MessageCounts(NamedTuple):
    """The messages to the local actors of a system. At any checkpoint, ``sent == handled + dead + queued`` (L4).

    Attributes:
        sent: the messages from any sender, including timers and stashes.
        handled: the messages that were passed to a handler.
        dead: the messages that became dead letters.
        queued: the messages that wait in mailboxes.
    """

    sent: int
    handled: int
    dead: int
    queued: int


class ActorRuntime:
    """The actors of one system, and the parts that they share.

    Parameters:
        name: the system's name.
        settings: all settings, or the settings of the actors only.
        env: the clock, randomness and sockets.
        node_id: the name of the node, if the system is a node of a cluster.

    Attributes:
        system: the object that actors get as ``ctx.system``. The owner of the runtime sets it.
        uid: the number of this start of the system. It changes when a node joins its cluster again as a new member.
        clustered: whether the system is a node of a cluster.
        node_id: the name of the node; without a cluster, the name of the system.
        host: where other nodes reach this one; None without a cluster.
        port: likewise.
        services: the actors of this system that offer services, and the subscriptions to them.
        asks: the open asks of this system.
        deadlines: all other entries with a deadline, such as timers.
        loop: the event loop; unset before the block is entered.
        clock: returns the scheduler's time.
        thread: the thread that has entered the block, and no other, may use the system; 0 before that.
        gate: keeps busy actors from delaying heartbeats; None without a cluster, and in simulations.
        persistence: the durable actors; None without a store.
        tracer: creates spans while the system runs; None if it makes no traces.
        meters: the counters for the report.
        started_at: the scheduler's time when the block was entered.
        stopped_at: likewise, when it ended.
    """

    loop: EventLoop
    system: System

    def __init__(
        self,
        name: str,
        settings: Settings | SettingsSection | None = None,
        env: Env | None = None,
        node_id: str | None = None,
    ) -> None:
        self.host: str | None = None
        self.port: int | None = None
        self.name: str = check_name(name, "system")
        self.clustered: bool = node_id is not None
        self.node_id: str = name if node_id is None else node_id
        check_instance("env", env, Env)
        self.all_settings: Settings = merge_settings(settings)
        self.settings: ActorSettings = self.all_settings.actors
        # A ref checks the length of its mailbox after messages whose number has none of these bits.
        self.high_water_mask: int = min(1 << (self.settings.high_water.bit_length() - 1), 1024) - 1
        self.env: Env = env if env is not None else default_env.get()()
        self.uid: int = self.env.uid()
        self.gate: HandlerGate | None = HandlerGate() if self.clustered and not self.env.has_virtual_time else None
        self._process = os.getpid()
        self.log: PrefixedLog = PrefixedLog(library_logger("actors"), "node", self.node_id)
        self.repeat_log: RepeatLog = RepeatLog(self.log, current_time, self.call_later)
        self.slow_actors: SlowActors = SlowActors(self)
        self.delays: Delays = Delays(self)
        self.meters: Meters = Meters(is_on=self.settings.metrics)
        self.recent_problems: RecentProblems = RecentProblems(self.env.wall_time, LIBRARIES)
        self._dead_letters = DeadLetterReporter(
            self.log,
            LossLog(self.log, self.env.now, self.settings.logged_dead_letters),
            self.publish,
            self.meters,
            self.recent_problems,
        )
        self.event_stream: SystemEventStream = SystemEventStream(self)
        self._root: Children[ActorCell[Any]] = Children("")
        self.services: LocalReceptionist = LocalReceptionist(self)
        self.asks: Deadlines[AskSlot] = Deadlines()
        self._numbered_asks: WeakValueDictionary[int, ReplySlot] = WeakValueDictionary()
        self.deadlines: Deadlines[Expiring] = Deadlines()
        self.shutdown: Shutdown = Shutdown(self.name, self.all_settings.shutdown, self.log, self.publish)
        self.shutdown.add_step("actors", self._stop_actors)
        self.clock: Callable[[], float] = current_time
        self._nursery = ServiceNursery(self.name)
        self._was_entered = self._closed = False
        self.thread: int = 0
        self.persistence: PersistenceView | None = None
        self.tracer: Tracer | None = None
        self.takes_signals: bool = False
        self._incarnation = self._retired_sent = self._retired_handled = 0
        self.started_at: float = 0.0
        self.stopped_at: float = 0.0
        self._throttled_log = ThrottledLogger(self.log, self.env.now)
        self.dead_letters: ActorRef[Any] = DeadLetterRef(self)

    @property
    def running(self) -> bool:
        """Whether the system is inside its block."""
        return self._was_entered and not self._closed

    @property
    def has_ended(self) -> bool:
        """Whether the block of the system has ended."""
        return self._closed

    @property
    def loop_lateness(self) -> float:
        """See `NodeReport`."""
        return self._watchdog.lateness if self.running else 0.0

    @property
    def dead_letter_count(self) -> int:
        return self._dead_letters.count

    @property
    def top_level(self) -> Children[ActorCell[Any]]:
        """The actors at the top of the tree."""
        return self._root

    def rename(self, node_id: str) -> None:
        """Change the id of the node before its start. The default id contains the port, which may not be known earlier."""
        self.node_id = node_id
        self.log.set_prefix(node_id)

    def check_can_open(self) -> None:
        """Refuse a second block.

        Raises:
            SystemClosedError: the block was entered before.
        """
        if self._was_entered:
            raise SystemClosedError(f"{self.name} was entered before: make a new system for a new block")

    def check_running(self) -> None:
        """Refuse what only works inside the block.

        Raises:
            SystemClosedError: the system is not running.
        """
        if self._closed:
            raise SystemClosedError(f"{self.name} is used outside its block, which has ended")
        if not self.running:
            kind = type(self.system).__name__
            raise SystemClosedError(f"{self.name} is used outside its block: write 'async with {kind}(...)'")

    def require_persistence(self) -> PersistenceView:
        """Return `persistence`, or raise a `UsageError` if the system has no store."""
        if self.persistence is None:
            raise UsageError(f"{self.name} has no store: pass one, such as store=SqliteStore('state.db')")
        return self.persistence

    def check_thread(self) -> None:
        """Refuse a call from another thread. Each function that may wake a task calls this first.

        If another thread wakes a task, the task may never run again.

        Raises:
            SystemClosedError: the system has not started.
            UsageError: the caller is in another thread than the system, or in a forked process.
        """
        if running_thread() == self.thread:
            return
        if not self.thread:
            self.check_running()
        raise UsageError(
            "a system or client and its refs belong to the thread in which the block runs: in a web app, "
            "define the endpoint with async def, or use a SyncClient; in another thread, write "
            "anyio.from_thread.run_sync(ref.tell, message), with token=anyio.lowlevel.current_token(), taken in the "
            "block, if anyio did not start the thread; a forked process has only copies of them, which do nothing: "
            "return the result to the parent process, and send the message there"
        )

    def check_loop(self) -> None:
        """Refuse a wait in another thread, or in another event loop of this one: the actors do not run meanwhile."""
        self.check_thread()
        if not self.loop.is_running:
            raise UsageError(
                f"the block of {self.name} was entered in another event loop: enter a system or client in this one, or run "
                "both in one loop (pytest-asyncio: the same loop_scope for the fixture and the tests)"
            )

    def refuse_threads(self) -> None:
        """Let all later calls raise: this is a copy in a forked process."""
        self.thread = 0
        for cell in self._root.descendants():
            cell.ref.thread = 0

    # --- The block ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Run the tasks for asks and timers, which actors and services need."""
        self.check_can_open()
        if os.getpid() != self._process:  # other forks of the process may enter their copies, too
            self.uid = self.env.uid()
        self.thread, self._was_entered = running_thread(), True
        entered.add(self)
        enable_loggers()
        self.loop = running_loop()
        self.clock = self.loop.clock
        self.started_at = self.clock()
        self._ask_turn = AskTurn(self.loop)
        async with self._nursery.open():
            self.start_service(self.asks.run, "asks")
            self.start_service(self.deadlines.run, "timers")
            if self.gate is not None:
                self.start_service(self.gate.run, "gate")
            self._watchdog = Watchdog(self, is_node=self.clustered)
            try:
                with open_tracer(self.all_settings.traces, self.env, lambda: self.node_id) as self.tracer:
                    yield
            finally:
                self._close()

    def _close(self) -> None:
        self.repeat_log.log_omitted()
        if self.clustered:
            self.log.info("stopped")
        self._closed, self.stopped_at = True, self.clock()
        self._watchdog.stop()
        self.deadlines.close()
        for slot in self.asks.close():
            slot.fail(ActorStoppedError("the system has stopped: nobody is left to reply"))
        self.event_stream.close()
        self.services.close()

    @asynccontextmanager
    async def run_actors(self) -> AsyncGenerator[None]:
        """Run the actors. The end of the block runs all phases of the shutdown, so enter it after all services."""
        async with open_nursery() as nursery:
            nursery.start_soon(self._root.supervise, nursery, name="/ (supervisor)")
            try:
                yield
            except BaseException as error:
                await self.shutdown.run(error)
                raise
            await self.shutdown.run()

    def open_persistence(self) -> AbstractAsyncContextManager[None]:
        """The block of `persistence`; an empty one without a store."""
        return nullcontext() if self.persistence is None else self.persistence.open()

    def start_service(self, run: Callable[[], Awaitable[object]], name: str) -> None:
        """Run a task that belongs to no single service. It ends after the shutdown, also if the block is cancelled."""
        self._nursery.start_soon(run, name)

    def stop_actors(self, grace: float | None = None) -> None:
        """Request all actors to stop, and do not wait for them. ``grace`` is `ActorSettings.grace` by default."""
        self._root.tell_stop(current_time() + (self.settings.grace if grace is None else grace))

    async def _stop_actors(self) -> None:
        self.start_service(partial(log_busy_actors, self.log, self._root), "log of busy actors")
        await self._root.close(current_time() + self.settings.grace)

    # --- Actors -------------------------------------------------------------------------------------------------------

    def spawn_cell(
        self,
        behavior: Behavior[Any],
        name: str | None,
        mailbox: Mailbox | None = None,
        *,
        policy: ActorPolicy = ORDINARY,
        new_ref: Callable[[ActorCell[Any]], LocalRef[Any]] = LocalRef,
    ) -> ActorCell[LocalRef[Any]]:
        """Start an actor at the top of the tree; see `ActorSystem.spawn`."""
        self.check_running()
        self.check_thread()
        cell = new_cell(self, self._root, self._root.name_for(name), behavior, mailbox, policy=policy, new_ref=new_ref)
        self._root.add(cell)
        return cell

    def begin_durable(self, ref: ActorRef[Any], behavior: Durable[Any]) -> Awaitable[Behavior[Any]]:
        """Load the state of a durable actor. The result is the behaviour that handles its messages."""
        if self.persistence is None:
            raise UsageError(
                f"{ref.path} is durable: give its system a store, such as store=SqliteStore('state.db'); the actors of a "
                "client have none"
            )
        return self.persistence.begin(ref, behavior)

    def run_task_behavior(self, cell: ActorCell[Any], behavior: TaskBehavior[Any]) -> Awaitable[Instruction | None]:
        """Run the function of ``Behaviors.task`` in the task of its actor; see `TaskRun.run`."""
        return TaskRun(cell, behavior).run()

    def offer_services(self, ref: LocalRef[Any], behavior: Behavior[Any], keys: Iterable[ServiceKey[Any]]) -> None:
        """Register the services of a behaviour that a setup or handler has returned."""
        self.services.remote.check(ref, behavior, keys)
        self.services.offer(ref, keys)

    def lookup(self, path: str) -> ActorRef[Any] | None:
        """The living actor at a path such as ``/team/worker-0``."""
        children: Children[ActorCell[Any]] | None = self._root
        cell: ActorCell[Any] | None = None
        for name in path.strip("/").split("/"):
            cell = children.cells.get(name) if children is not None else None
            if cell is None:
                return None
            children = cell.children
        return cell.ref if cell is not None else None

    async def stop(self, ref: ActorRef[Any], grace: float | None = None) -> None:
        """Stop an actor and wait until it has ended; see `ActorSystem.stop`."""
        if grace is not None:
            check_seconds("grace", grace)
        cell = self._cell_of(ref)
        if cell is not None:
            refuse_self_wait(cell)
            cell.stop(self.settings.grace if grace is None else grace)
        await self.wait_stopped(ref)

    async def wait_stopped(self, ref: ActorRef[Any]) -> None:
        """Wait until an actor has ended; see `ActorSystem.wait_stopped`."""
        cell = self._cell_of(ref)
        if cell is None:
            await checkpoint()
            return
        refuse_self_wait(cell)
        await cell.ref.wait_stopped()

    def _cell_of(self, ref: ActorRef[Any]) -> ActorCell[Any] | None:
        """The actor of this system behind a ref; None if a broadcast has no actor here."""
        self.check_thread()
        if isinstance(ref, BroadcastRef):
            found = self.lookup(ref.path)
            return found.cell if isinstance(found, LocalRef) else None
        if isinstance(ref, LocalRef) and ref.cell.runtime is self:
            return ref.cell
        reason = ref.unsupported if isinstance(ref, AskableRef) else ""
        raise UsageError(f"{ref!r} {reason or f'is not an actor of the system {self.name}'}")

    # --- Asks ---------------------------------------------------------------------------------------------------------

    async def ask(  # noqa: C901, PLR0915 - one function, because it runs once per ask
        self,
        ref: ActorRef[Any],
        msg_factory: Callable[[ActorRef[Any]], Any],
        timeout: float = ASK_TIMEOUT,
        watch: bool = False,
        idempotency_key: str | None = None,
    ) -> Any:
        """Send a message with a reply ref, and wait for the reply; see `ActorSystem.ask`."""
        if idempotency_key is not None and callable(msg_factory):
            msg_factory = partial(with_key, msg_factory, idempotency_key)
        deliver = getattr(ref, "deliver", None)  # faster than `isinstance(ref, AskableRef)`
        if deliver is None:
            if isinstance(ref, BroadcastRef):
                return await ref.ask_each(msg_factory, timeout=timeout, watch=watch)
            self._check_plain_ref(ref, watch, idempotency_key)
        if self._closed or running_thread() != self.thread or not self.loop.is_running:
            self.check_running()
            self.check_loop()
        if type(timeout) is not float or not timeout >= 0.0:  # a fast check of the usual values
            check_seconds("timeout", timeout)
        if self.tracer is not None and (traced := self.tracer.ask(ref, msg_factory)) is not None:
            with traced:
                return await self.ask(ref, traced, timeout, watch)
        if method_calls.get() is not None:  # nothing that an ask causes may wait for the commit of the asking method
            with leaving_methods_at_once():
                return await self.ask(ref, msg_factory, timeout, watch)
        await self.loop.checkpoint_if_cancelled()  # before the message is sent
        now = self.clock()
        slot = AskSlot(self, ref, timeout, now, watch)
        try:
            message = msg_factory(slot)
            if deliver is None:
                ref.tell(message)
            else:
                deliver(message, slot)
        except BaseException:  # the caller gets the exception, and does not wait even if an actor has the reply ref
            slot.abandon()
            if not callable(msg_factory):
                raise message_factory_error(msg_factory) from None
            raise
        slot.may_call = False
        is_handled = slot.callee is not None and slot.callee.answer(slot)
        if not slot.closed:
            self.asks.add(slot)  # also without a time-out, because the end of the system closes it
            try:
                await slot.park(message, is_handled=is_handled)
            except BaseException:
                slot.give_up()
                raise
        elif (turn := self._ask_turn).asks_left and now < turn.ends:
            turn.asks_left -= 1
        else:
            await turn.begin_next()
        return slot.result()

    def _check_plain_ref(self, ref: ActorRef[Any], watch: bool, idempotency_key: str | None) -> None:
        """Check the arguments of an ask to a ref that has only `tell`, such as the reply ref of another ask."""
        if not isinstance(ref, ActorRef):
            raise UsageError(f"{ref!r:.200} is not an actor of the system {self.name}")
        if watch:
            raise UsageError(f"{ref!r} is the reply ref of an ask: no actor stands behind it that could be watched")
        if idempotency_key is not None:
            raise UsageError(f"{ref!r} is no durable actor, so it cannot remember an idempotency key")

    def number_ask(self, slot: ReplySlot) -> int:
        """Give an ask a number under which its reply ref is found while it waits.

        The number is random, so that no other program can guess it and reply instead of the asked actor.
        """
        number = int.from_bytes(self.env.token(8), "big") >> 1 | 1  # 63 bits, like an incarnation
        self._numbered_asks[number] = slot
        return number

    def find_ask(self, number: int) -> ReplySlot | None:
        """The open ask with this number."""
        slot = self._numbered_asks.get(number)
        return None if slot is None or slot.closed else slot

    def watch_deadline(self, entry: Expiring) -> None:
        """Call ``entry.expire`` when its deadline has come."""
        if entry.deadline < math.inf:
            self.deadlines.add(entry)

    def call_later(self, delay: float, call: Callable[[], object]) -> ScheduledCall:
        """Call a function after some seconds; never if that is infinity, or if the result is closed before."""
        timer = ScheduledCall(self.clock() + delay, call)
        self.watch_deadline(timer)
        return timer

    # --- Addresses, events and counts ---------------------------------------------------------------------------------

    def address_of(self, path: str, incarnation: int) -> ActorAddress:
        """The address of an actor, or of another recipient, in this system."""
        return ActorAddress(self.name, path, self.host, self.port, self.uid, incarnation)

    def next_incarnation(self) -> int:
        """A new number, unique since the start of the system."""
        self._incarnation += 1
        return self._incarnation

    def publish(self, event_type: Callable[..., Event], *fields: object) -> None:
        """Publish an event; it is created only if it has subscribers."""
        self.event_stream.publish(event_type, *fields)

    def retire(self, sent: int, handled: int) -> None:
        """Keep the counts of an actor that ends, for `count_messages`."""
        self._retired_sent += sent
        self._retired_handled += handled

    def dead_letter(
        self, message: object, recipient: ActorRef[Any], reason: str, *, sent: bool = False, late: bool = False
    ) -> None:
        """Report a message that no actor will handle; see `DeadLetterReporter.add`."""
        self._dead_letters.add(message, recipient, reason, sent=sent, late=late)

    def report_cancelled_work(self, path: str, work: str, setting: str) -> None:
        """Log and count that an entity or a singleton stops before its work has ended. ``setting`` is its time limit."""
        self.meters.cancelled_work += 1
        text = "%s had to stop, and its work was cancelled (%s); to give it more time in a planned stop, raise %s"
        self._throttled_log.warning(path, text, path, work, setting)

    def count_messages(self) -> MessageCounts:
        """Count the messages to local actors. The call visits every running actor."""
        cells = list(self._root.descendants())
        return MessageCounts(
            sent=self._retired_sent + self._dead_letters.sent + sum(cell.mailbox.sent for cell in cells),
            handled=self._retired_handled + sum(cell.dispatcher.handled for cell in cells),
            dead=self._dead_letters.sent,
            queued=sum(cell.queued for cell in cells),
        )

    def tree(self) -> str:
        """The living actors as text; see `ActorSystem.tree`."""
        self.check_thread()
        return "\n".join([self.name, *draw(self._root)])
