"""The reader's side of a stream. A stream is one reentrant call, which asks its reader with each item:

```text
reader                                 actor (`stream_sender`)
async with   -- the call, an ask -->
             <----- STARTED --------   the generator starts
anext        <-- an item, an ask ---   it waits at its yield
anext        ------ the reply ----->   it continues
             <-- the call's reply --   it has ended, or raised
```

The end of the block gives up the ask of the call, which cancels the generator. The reader has no task and no cancel scope,
because programs yield inside its block.
"""

from __future__ import annotations

import math
import re
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Final, Self

from casty_trio._actors.actor_task import running_task
from casty_trio._actors.asks.ask import AskSlot
from casty_trio._actors.asks.deadlock_detection import refuse_circular_read
from casty_trio._actors.refs import AskableRef, ReplySlot
from casty_trio._base.event_loop import Parking
from casty_trio._base.held_calls import leaving_methods_immediately
from casty_trio._base.refs.address import ActorAddress
from casty_trio._base.refs.ref import ActorRef
from casty_trio._base.validation import refuse
from casty_trio._wire.serialization.types.method_calls import MethodCall
from casty_trio._wire.transport.timeout_reason import timeout_error
from casty_trio.errors import ActorStoppedError, ReplyNotSentError, UsageError

if TYPE_CHECKING:
    from casty_trio._actors.base_runtime import BaseRuntime

STARTED: Final = True
"""The tell with which a call reports that its generator starts."""

READER_PATH: Final = "/$reader"
_ANY_READER: Final = re.compile(r"(/\$guests/[0-9]+)?/\$reader")  # with the prefix that a gateway adds for its clients


def is_reader(ref: object) -> bool:
    """Whether a ref leads to the reader of a stream, in any process."""
    return isinstance(ref, AskableRef) and _ANY_READER.fullmatch(ref.path) is not None


class StreamAsk(AskSlot):
    """The ask of a stream's call. It stays open while its asker does other work.

    Attributes:
        unread: the message with the item that the reader has not taken yet; else None.
        item_ask: the ask of the latest item, until the reader wants the next one.
    """

    def __init__(self, runtime: BaseRuntime, target: object, call_class: type[MethodCall], start_timeout: float) -> None:
        super().__init__(runtime, target, math.inf, runtime.clock())
        self.may_call = False
        self.unread: Any = None
        self.item_ask: ReplySlot | None = None
        self._call_class = call_class
        self._timeout = start_timeout

    def keep_open(self, reader: Parking) -> None:
        """Start the wait, after the call was sent. Each item and the end of the ask wake the task in ``reader``."""
        self._parking = reader
        self._start_timer = self._runtime.call_later(self._timeout, self.expire)
        self.asker = running_task()

    async def wait(self) -> None:
        """Wait for an item or the end. Only meanwhile can the reading task be a part of a circle."""
        assert self._parking is not None  # the ask is open
        self.asker = running_task()
        if self.asker is not None:
            refuse_circular_read(self)
        asks = {} if self.asker is None else self.asker.asks
        asks[id(self)] = self
        try:
            await self._parking.park()
        finally:
            del asks[id(self)]

    def allow_repetition(self) -> None:
        """Do nothing, because a stream is never repeated."""

    def receive(self, message: object, slot: ReplySlot | None) -> bool:
        """Take `STARTED`, or an item with its ask. Returns False for anything else."""
        assert self._parking is not None  # the ask is open
        self._start_timer.close()
        if slot is None or self.item_ask is not None or type(message) is not self._call_class.item_class:
            return slot is None and message is STARTED
        self.unread = message if self.copy_reply is None else self.copy_reply(message)
        self.item_ask = slot
        self._parking.unpark()
        return True

    def expire(self) -> None:
        text = f"{self._call_class.signature.title} of {self.asked} has not started within call_timeout={self._timeout:g} s"
        # Another node would report its reason only at the deadline of the ask, which has none.
        self.fail(timeout_error(text, self._runtime.explain_delay(self) if self.carrier is None else None))

    def _end_wait(self) -> None:
        self._start_timer.close()
        self._parking = self.asker = None


class ReaderRef(AskableRef[Any]):
    """The ref to which a generator sends its items. ``number`` is the random number of the `StreamAsk`."""

    def __init__(self, runtime: BaseRuntime, number: int) -> None:
        self._runtime = runtime
        self._number = number

    @property
    def address(self) -> ActorAddress:
        return self._runtime.address_of(READER_PATH, self._number)

    def deliver(self, message: object, slot: ReplySlot | None) -> None:
        ask = self._runtime.find_ask(self._number)
        if not (isinstance(ask, StreamAsk) and ask.receive(message, slot)) and slot is not None:
            self._runtime.dead_letter(message, self, "no stream waits for this item", late=True)
            slot.fail(ActorStoppedError("no stream waits for this item"))


class StreamReader(AbstractAsyncContextManager["StreamReader", None], AsyncIterator[Any]):
    """The block of one stream, and the iterator of its items. ``new_call`` takes the reply ref and the `ReaderRef`."""

    def __init__(
        self,
        runtime: BaseRuntime,
        ref: ActorRef[Any],
        call_class: type[MethodCall],
        new_call: Callable[..., MethodCall],
        start_timeout: float,
    ) -> None:
        if not isinstance(ref, AskableRef):
            refuse("the ref of the proxy", ref, "the ref of an actor")
        runtime.check_usable()
        self._runtime = runtime
        self._ref: AskableRef[Any] = ref
        self._title = call_class.signature.title
        self._new_call: Callable[..., MethodCall] | None = new_call
        self._ask = StreamAsk(runtime, ref, call_class, start_timeout)
        self._parking = runtime.loop.new_parking()
        self._refusal = "is not open: read it inside 'async with system.stream(...) as items'"  # empty if `anext` may run
        self._has_seen_end = False
        self._is_reading = False

    async def __aenter__(self) -> Self:
        runtime = self._runtime
        ask = self._ask
        runtime.check_loop()
        await runtime.loop.checkpoint()
        runtime.check_running()
        new_call, self._new_call = self._new_call, None
        if new_call is None:
            raise UsageError(f"this stream of {self._title} was entered before: call stream again")
        with leaving_methods_immediately():
            call = new_call(ask, ReaderRef(runtime, ask.number))
            try:
                self._ref.deliver(self._ref._traced(call), ask)  # pyright: ignore[reportPrivateUsage] # as `send` does
            except BaseException:
                ask.abandon()  # a connection may have registered it
                raise
        if not ask.closed:
            ask.keep_open(self._parking)
            runtime.add_open_ask(ask)
        self._refusal = ""
        # A web framework drops the generator around this block at a disconnect, and Python may close that much later.
        self._stop_watching = runtime.loop.watch_abandonment(lambda: self._close("has ended with the task that opened it"))
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if error is None and self._ask.closed:
                self._raise_unseen_error()
        finally:
            self._close("has ended with its block: read it inside its 'async with'")

    async def __anext__(self) -> Any:
        ask = self._ask
        self._runtime.check_loop()
        self._check_open()
        if self._is_reading:
            raise UsageError(f"another task is reading this stream of {self._title}: give each task its own stream")
        if ask.unread is None and ask.item_ask is not None:
            item_ask, ask.item_ask = ask.item_ask, None
            if not item_ask.closed:
                with leaving_methods_immediately():
                    item_ask.tell(True)
        self._is_reading = True
        try:
            await (ask.wait() if ask.unread is None and not ask.closed else self._runtime.loop.checkpoint())
        finally:
            self._is_reading = False
        self._check_open()
        if ask.unread is None:
            self._raise_unseen_error()
            raise StopAsyncIteration
        item, ask.unread = ask.unread, None  # after the last ``await``, so that a cancellation loses nothing
        return item.value

    def _check_open(self) -> None:
        if self._refusal:
            raise UsageError(f"this stream of {self._title} {self._refusal}")

    def _raise_unseen_error(self) -> None:
        if not self._has_seen_end:
            self._has_seen_end = True
            if (problem := self._ask.result().value) is not None:
                raise ReplyNotSentError(f"the stream of {self._title} has ended early, because {problem}")

    def _close(self, refusal: str) -> None:
        ask = self._ask
        self._stop_watching()
        self._refusal = refusal
        self._has_seen_end = True
        if not ask.closed:
            ask.give_up()
        if ask.item_ask is not None:  # a shield around the ``yield`` would keep the cancellation out
            ask.item_ask.fail(ActorStoppedError("the reader has left its block"))
        ask.unread = ask.item_ask = None
        self._parking.unpark()
