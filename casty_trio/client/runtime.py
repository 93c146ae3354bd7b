"""State and functions that all parts of a client share: identity, settings, thread, tasks, timers, events and asks.

`ClusterClient` creates one `ClientRuntime` and passes it to each part. This file knows none of the parts.

An ask is one `ClientAsk`, which is also the reply ref in the message. All deadlines are in one heap, see
`ClientRuntime.watch_deadline`. A reply wakes the asking task directly.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol

import anyio
import msgspec
from anyio.abc import TaskGroup
from anyio.lowlevel import checkpoint, checkpoint_if_cancelled

from casty_trio.actors.event_subscriptions import EventSubscriptions
from casty_trio.env import Env, entered, running_thread
from casty_trio.errors import (
    AskTimeoutError,
    CastyError,
    HandshakeError,
    LinkClosedError,
    LinkFullError,
    MailboxFullError,
    NotConnectedError,
    OutcomeUnknownError,
    OverloadedError,
    SystemClosedError,
    UsageError,
)
from casty_trio.event_loop import EventLoop, Parking, running_loop, task_context
from casty_trio.logs import Log, LossLog, RepeatLog, enable_loggers, library_logger
from casty_trio.model.address import ActorAddress
from casty_trio.model.deadlines import DeadlineHeap, Expiring, ScheduledCall
from casty_trio.model.events import ClientEvent, Event, EventTypes, MessageDropped, check_event_types
from casty_trio.model.failures import TOO_OLD, may_be_repeated
from casty_trio.model.ref import ActorRef, describe_recipient
from casty_trio.model.restart_strategies import REPEAT_FOR, REPEATED_ASKS
from casty_trio.serialization.codec import Codec
from casty_trio.settings import Settings
from casty_trio.transport import messages
from casty_trio.transport.connection import Connector, Link
from casty_trio.transport.frames import FrameKind
from casty_trio.transport.session import Dial, Identity, Offer, uid_of
from casty_trio.validation import check_given, check_seconds, message_factory_error

if TYPE_CHECKING:
    from casty_trio.persistence.directory import StoreDirectory

log: Log = library_logger("client")


class ClientRuntime:
    """Identity, thread, tasks, timers, events and asks of one client. All other parts of the client use it.

    Attributes:
        identity: the identity of the client in its present block.
        thread: the thread that runs the client's block; 0 before the block is entered.
        closed_reason: why calls outside the block fail.
        dropped: the number of messages that were dropped.
        direct: the addresses of the nodes to which the client has a direct stream.
        num_shards: the number of shards of each sharded type, from the cluster or from the program.
        loop: the event loop; set by `enter`.
        clock: returns the time of the event loop that runs.
    """

    identity: Identity  # set by `enter`
    loop: EventLoop

    def __init__(
        self,
        system_name: str,
        place: tuple[str, int],
        codec: Codec,
        settings: Settings,
        env: Env,
        connector: Connector,
        directory: StoreDirectory | None,
    ) -> None:
        self.system_name: str = system_name
        self._place = place
        self.codec: Codec = codec
        self.settings: Settings = settings
        self.env: Env = env
        self.events: ClientEventStream = ClientEventStream(self)
        self.asks: ClientAsks = ClientAsks(self)
        self._connector = connector
        self._directory = directory
        self.thread: int = 0
        self._is_loop_running: Callable[[], bool] = lambda: False
        self.closed_reason: str = "the client is used outside its block: write 'async with ClusterClient(...) as client'"
        self.dropped: int = 0
        self._loss_log = LossLog(log, env.now, settings.actors.logged_dead_letters)
        self.repeat_log: RepeatLog = RepeatLog(log, anyio.current_time, self.call_later)
        self.direct: set[tuple[str, int]] = set()
        self.cluster: int = 0  # the id of the cluster of the last contact
        self.num_shards: dict[str, int] = {}
        self.clock: Callable[[], float] = anyio.current_time
        self._deadlines: DeadlineHeap[Expiring] = DeadlineHeap()
        self._sleep: anyio.CancelScope | None = None
        self._tasks: TaskGroup | None = None

    # --- The block --------------------------------------------------------------------------------------------------------

    def enter(self) -> None:
        """Bind the client to the running thread and event loop, and give it an identity.

        Raises:
            SystemClosedError: the client was entered before, maybe by the process of which this one is a fork.
        """
        if hasattr(self, "identity"):
            raise SystemClosedError("this client was entered before: make a new one for a new block")
        # Not before: several forks of a process may enter copies of one client.
        name, secret = f"client-{self.env.token(6).hex()}", self.env.token(32)
        self.identity = Identity(self.system_name, "client", name, uid_of(secret), *self._place, secret)
        self.asks.last_number = int.from_bytes(self.env.token(7), "big")
        self.loop = running_loop()
        self.clock = self.loop.clock
        self.thread = running_thread()
        entered.add(self)
        enable_loggers()

    def refuse_threads(self) -> None:
        """Let all later calls raise: this is a copy in a forked process."""
        self.thread = 0

    def open(self, tasks: TaskGroup) -> None:
        """Accept calls of the program, and run tasks in this group."""
        self._tasks = tasks
        tasks.start_soon(self._expire_entries, name="casty_trio client (asks)")

    def close(self) -> None:
        """Cancel all tasks, and refuse calls of the program."""
        assert self._tasks is not None  # `open` was called
        self.repeat_log.log_omitted()
        self._tasks.cancel_scope.cancel()
        self._tasks = None

    @property
    def is_open(self) -> bool:
        """Whether tasks can still be started. They cannot after a failure of the client, which also cancels the block."""
        return self._tasks is not None and not self._tasks.cancel_scope.cancel_called

    def check_open(self) -> None:
        """Raise if the client is used outside its block or thread."""
        if self._tasks is None:
            raise SystemClosedError(self.closed_reason)
        if running_thread() != self.thread:
            raise self.wrong_thread_error()

    def check_thread(self) -> None:
        """Raise if another thread or event loop calls: only the client's own event loop can wake its tasks."""
        if running_thread() != self.thread:
            raise self.wrong_thread_error() if self.thread else SystemClosedError(self.closed_reason)
        self.check_loop()

    def check_loop(self) -> None:
        """Raise if another event loop of the thread calls: while that loop runs, the tasks of the client do not."""
        if not self.loop.is_running:
            raise UsageError(
                "the client's block was entered in another event loop: enter a client in this one, or run both in one loop "
                "(pytest-asyncio: the same loop_scope for the fixture and the tests)"
            )

    def wrong_thread_error(self) -> UsageError:
        """The error for a call in another thread or process than the block's."""
        return UsageError(
            "a client and its refs belong to the thread and event loop of the client's block: in another thread write "
            "anyio.from_thread.run_sync(ref.tell, message) or anyio.from_thread.run(client.ask, ref, factory), with "
            "token=anyio.lowlevel.current_token(), taken in the block, where anyio did not start the thread; or make a "
            "client of its own there, as in a forked process, which has only a copy that sends nothing"
        )

    async def dial(self, address: tuple[str, int], *, any_cluster: bool = False) -> Link:
        """Open a connection to a node; see `Connector.dial`.

        A stranger may have got the address of a former member. So the node has to be in the cluster of the last contact,
        unless ``any_cluster`` is set. If the node refuses the stored secret, that may have been replaced.
        """
        admit = None if any_cluster else self._refuse_stranger
        dial = partial(self._connector.dial, self.identity, *address, admit, Dial(int(address in self.direct)))
        if self._directory is not None:
            secrets = self._directory.secrets
            try:
                return await dial()
            except HandshakeError as error:
                if error.code != "authentication" or not await self._directory.has_newer_secrets(secrets):
                    raise
        return await dial()

    def _refuse_stranger(self, offer: Offer) -> HandshakeError | None:
        if offer.cluster == self.cluster:
            return None
        return HandshakeError("address", "the node at this address is not in the cluster that the client has used")

    # --- Tasks and timers -------------------------------------------------------------------------------------------------

    def start_soon(self, run: Callable[[], Coroutine[Any, Any, object]], name: str) -> None:
        """Run a task that is cancelled at the end of the block."""
        assert self._tasks is not None  # callers have checked that the block is open
        self._tasks.create_task(run(), name=name, context=None if self.loop.current_task() else task_context())

    def call_later(self, delay: float, call: Callable[[], object]) -> ScheduledCall:
        """Call a function after some seconds; never if that is infinity, or if the result is closed before."""
        timer = ScheduledCall(self.clock() + delay, call)
        self.watch_deadline(timer)
        return timer

    def watch_deadline(self, entry: Expiring) -> None:
        """Call ``entry.expire`` when its deadline has come."""
        if entry.deadline < math.inf and self._deadlines.add(entry.deadline, entry) and self._sleep is not None:
            self._sleep.deadline = entry.deadline

    async def _expire_entries(self) -> None:
        """One task for all deadlines, because a cancel scope for each ask would be slow."""
        while True:
            with anyio.CancelScope(deadline=self._deadlines.earliest) as self._sleep:
                await anyio.sleep_forever()
            for entry in self._deadlines.due(anyio.current_time()):
                entry.expire()

    # --- Other shared functions -------------------------------------------------------------------------------------------

    def address_of(self, path: str, incarnation: int) -> ActorAddress:
        """The address of an actor or reply ref of this client."""
        identity = self.identity
        return ActorAddress(self.system_name, path, identity.host, identity.port, identity.uid, incarnation)

    def drop(self, message: object, reason: str, *, late: bool = False) -> None:
        """Count, log and publish that a message is lost. ``late`` is for late and second replies."""
        self.count_dropped(f"a {type(message).__name__}", reason, late=late)

    def count_dropped(self, message: str, reason: str, *, late: bool = False) -> None:
        """Count, log and publish a lost message that is described by a text."""
        self.dropped += 1
        if late:  # harmless, and must not use up the log lines for losses
            log.debug("%s was dropped: %s", message, reason)
        else:
            self._loss_log.info("%s was dropped: %s", message, reason)
        self.events.publish(MessageDropped, reason)


class ClientEventStream(EventSubscriptions):
    """Sends the events of a client to actors and iterators. A new subscriber first gets events that describe the state."""

    event_class: ClassVar[type[Event]] = ClientEvent

    def subscribe(self, ref: ActorRef[Any], event_type: type[Event] | EventTypes) -> None:
        check_given("ref", ref, ActorRef)
        self._add(check_event_types(event_type, ClientEvent), ref, ref.tell)

    def unsubscribe(self, ref: ActorRef[Any], event_type: type[Event] | EventTypes | None = None) -> None:
        self._drop(ref, () if event_type is None else check_event_types(event_type, ClientEvent))

    def publish(self, event_type: Callable[..., Event], *fields: object) -> None:
        """Create an event and send it to the subscribers, if there are any."""
        if not self._publishing or event_type is not MessageDropped:  # a dropped event must not cause another event
            super().publish(event_type, *fields)


NODE_ASK: Final = "/"
"""The path in an ACTOR frame that ends an ask of a node with an error. The body contains the number of the ask."""


class AskStream(Protocol):
    """The connection that an ask was written to."""

    def cancel(self, ask: int) -> None: ...

    def is_waiting(self, ask: int) -> bool: ...


class ClientAsk(ActorRef[Any]):
    """One ask of this client, and its reply ref.

    Attributes:
        stream: the connection that carries the message; None for an ask of a local actor.
        on_reply: called with the number of the ask when the reply arrives.
        message: the message that contains the reply ref.
        deadline: when the ask times out, in the runtime's time.
        watched: whether the ask fails when the actor that has handled its message ends without a reply (``watch=True``).
        repeated: how often the message was sent again. It may have been handled before.
        asked_at: when the ask began, in the time of the environment, which also counts while the machine is suspended.
    """

    # Not a dataclass, which would be encoded as its fields.
    stream: AskStream | None = None
    on_reply: Callable[[int], object] | None = None
    message: Any = None
    deadline: float = math.inf
    repeated: int = 0
    closed: bool = False
    value: Any = None
    error: Exception | None = None

    def __init__(self, asks: ClientAsks, number: int, target: ActorRef[Any], timeout: float, watched: bool) -> None:
        self.asks: ClientAsks = asks
        self.number: int = number
        self.target: ActorRef[Any] = target
        self.timeout: float = timeout
        self.watched: bool = watched
        self.parking: Parking = asks.runtime.loop.new_parking()
        self.asked_at: float = asks.runtime.env.now()

    @property
    def address(self) -> ActorAddress:
        return self.asks.runtime.address_of(f"/$asks/{self.number}", self.number)

    def _tell_now(self, message: Any) -> None:
        runtime = self.asks.runtime
        if running_thread() != runtime.thread:  # as in `check_thread`, without the call and the check of the event loop
            raise runtime.wrong_thread_error()
        if self.closed:
            runtime.drop(message, f"the ask of {self.target.path} is over: a late or second reply", late=True)
            return
        self.value = message
        self.closed = True
        if self.on_reply is not None:
            self.on_reply(self.number)
        self.parking.unpark()

    async def send(self, message: Any) -> None:
        self.asks.runtime.check_thread()
        await checkpoint()
        self.tell(message)

    def fail(self, error: Exception) -> None:
        """End the ask with an error, unless it has ended or can be repeated."""
        if not self.closed and not self.asks.repeat(self, error):
            if self.repeated and isinstance(error, SystemClosedError | MailboxFullError | OverloadedError):
                error = OutcomeUnknownError(f"an earlier attempt may have been handled: {error}")
            self.error = error
            self.closed = True
            self.parking.unpark()

    def expire(self) -> None:
        """End the ask at its timeout."""
        text = f"no reply from {describe_recipient(self.target, self.message)} within {self.timeout:g} s"
        if self.stream is not None and not self.repeated and self.stream.is_waiting(self.number):
            self.fail(NotConnectedError(f"{text}: the message was not sent, because the client had no connection"))
        else:
            self.fail(AskTimeoutError(text))
        self.asks.abandon(self)

    def result(self) -> Any:
        """Return the reply, or raise the error of the ask."""
        error = self.error
        if error is None:
            value, self.value = self.value, None  # the heap of deadlines may keep the ask for a while
            return value
        try:
            raise error
        finally:
            self.error = error = None  # the traceback refers to this frame: leave no cycle


class NodeAsk(msgspec.Struct, eq=False):
    """An ask from the cluster for a local actor. The reply uses the reply ref in the message; this class reports failures.

    Parameters:
        number: the number of the ask. Asks from other connections may have the same number.
        link: the connection that the ask came from.
    """

    number: int
    link: Link
    closed: ClassVar[bool] = False

    def fail(self, error: Exception) -> None:
        """Tell the node that there will be no reply."""
        with suppress(LinkClosedError, LinkFullError):  # the ask has ended with the connection, or ends at its timeout
            self.link.write_reserved(FrameKind.ACTOR, messages.pack_failure(self.number, (NODE_ASK, 0), error))


MessageAsk = ClientAsk | NodeAsk | None
"""The ask that a message for a local actor belongs to; None for a message without an ask."""


class ClientAsks:
    """The open asks of one client.

    Attributes:
        open: the asks by number.
        last_number: the number of the latest ask. It is random at first: whoever knows it can reply to the next asks.
        durable_types: the sharded types whose entities are durable. Their asks may be repeated.
    """

    def __init__(self, runtime: ClientRuntime) -> None:
        self.runtime: ClientRuntime = runtime
        self.open: dict[int, ClientAsk] = {}
        self.last_number: int = 0
        self.durable_types: set[str] = set()

    async def ask(self, ref: ActorRef[Any], msg_factory: Callable[[Any], Any], timeout: float, watch: bool) -> Any:
        """See `ClusterClient.ask`."""
        runtime = self.runtime
        runtime.check_open()
        runtime.check_loop()
        target: Any = ref
        if getattr(ref, "runtime", None) is not runtime:
            raise UsageError(f"{ref!r} is not a ref of this client")
        if type(timeout) is not float or not timeout >= 0:  # the usual values need no further check
            check_seconds("timeout", timeout)
        self.last_number = number = self.last_number + 1
        ask = ClientAsk(self, number, ref, timeout, watch)
        if runtime.loop.effective_deadline() == -math.inf:
            await checkpoint_if_cancelled()  # before the message is sent
        self.open[number] = ask
        try:
            try:
                ask.message = message = msg_factory(ask)
                target.submit(message, ask)
            except BaseException as error:
                ask.closed = True  # the message was not sent, so the node needs no CANCEL
                if not callable(msg_factory):
                    raise message_factory_error(msg_factory) from error
                if isinstance(error, LinkClosedError | LinkFullError):
                    raise _ask_error(error, f"{ref!r} cannot be asked now: ") from error
                raise
            ask.deadline = runtime.clock() + timeout
            runtime.watch_deadline(ask)
            await (ask.parking.park() if not ask.closed else checkpoint())
        except BaseException:
            if not ask.closed:
                ask.closed = True
                self.abandon(ask)
            raise
        finally:
            del self.open[number]
            ask.message = None  # it refers to the ask: leave no cycle
        return ask.result()

    def abandon(self, ask: ClientAsk) -> None:
        """Tell the node that nobody waits for the reply, so that it can skip the message."""
        if ask.stream is not None:  # a local actor checks this itself before it handles the message
            ask.stream.cancel(ask.number)

    # --- Failures -----------------------------------------------------------------------------------------------------

    def drop_message(self, ask: MessageAsk, error: Exception) -> None:
        """Count a message as dropped, and fail its ask if it has one."""
        self.runtime.count_dropped("a message", str(error))
        if ask is not None:
            ask.fail(_ask_error(error))

    def repeat(self, ask: ClientAsk, error: Exception) -> bool:
        """Send the message of an ask again soon. Returns False if the caller has to fail the ask with the error.

        All repetitions of a client pass here. Nodes also repeat asks: see `SentEntityAsk.repeat`.
        """
        if not may_be_repeated(error, ask.repeated, watched=ask.watched):
            return False
        if getattr(ask.target, "shard_type", None) not in self.durable_types or self.is_old(ask):
            return False
        delay = REPEATED_ASKS.delay(ask.repeated + 1, self.runtime.env.rng)
        if self.runtime.clock() + delay >= ask.deadline:  # end it now, because a timeout would hide the reason
            return False
        left = ask.asked_at + REPEAT_FOR - self.runtime.env.now()
        if not ask.repeated and self.runtime.clock() + left < ask.deadline:  # else the entry would only outlive the ask
            self.runtime.call_later(left, partial(self.end_old, ask))
        ask.repeated, ask.stream = ask.repeated + 1, None
        self.runtime.call_later(delay, partial(self._send_again, ask))
        return True

    def is_old(self, ask: ClientAsk) -> bool:
        """Whether the ask began more than `REPEAT_FOR` seconds ago, so that it must not be repeated."""
        return self.runtime.env.now() >= ask.asked_at + REPEAT_FOR

    def end_old(self, ask: ClientAsk) -> None:
        """End a repeated ask that is too old."""
        if not ask.closed:
            ask.asked_at = -math.inf  # so that it is not repeated
            ask.fail(OutcomeUnknownError(TOO_OLD))
            self.abandon(ask)

    def _send_again(self, ask: ClientAsk) -> None:
        if ask.closed:
            return
        if self.is_old(ask):
            self.end_old(ask)
            return
        target: Any = ask.target
        try:
            target.submit(ask.message, ask)
        except CastyError as error:
            ask.fail(_ask_error(error))

    def fail_all(self, error: Exception, concerned: Callable[[ClientAsk], bool] = lambda ask: True) -> None:
        """Fail all open asks, or those for which ``concerned`` returns True."""
        for ask in list(self.open.values()):
            if concerned(ask):
                ask.fail(type(error)(*error.args))


def _ask_error(error: Exception, prefix: str = "") -> Exception:
    """Convert the error of a message that could not be sent into the one that is documented for asks."""
    if isinstance(error, LinkFullError):
        return MailboxFullError(f"{prefix}{error}")
    if isinstance(error, LinkClosedError):
        return SystemClosedError(f"{prefix}{error}")
    return error
