"""`ServiceRef`, which passes each message to one instance of a service (R3), like a group router of Pekko.

The ref has no state and no task: each message reads the current listing of its own process. So a program may create any
number of these refs, and never has to close one. `instance_choice` chooses the instance, and `service_backlog` passes on the
messages of an instance that stops.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import anyio
from anyio.lowlevel import checkpoint

from casty_trio._actors.asks.retries import (
    ASK_BY_KEY,
    IDEMPOTENT_CALL_BY_KEY,
    IN_DOUBT,
    MAX_CRASHES,
    NO_ROOM,
    TOO_MANY_CRASHES,
    after_repetition,
)
from casty_trio._actors.reply_slot import ReplySlot
from casty_trio._actors.services.instance_choice import Instance, InstanceChoice, MessageKind
from casty_trio._base.deadlines import ScheduledCall
from casty_trio._base.held_calls import HeldCall
from casty_trio._base.interfaces.services import ServiceKey, check_key
from casty_trio._base.refs.address import ActorAddress, quote_name
from casty_trio._base.refs.ref import ActorRef
from casty_trio._base.validation import message_factory_error, to_seconds
from casty_trio._wire.serialization.types.method_calls import MethodCall
from casty_trio.errors import AskError, OutcomeUnknownError, SystemClosedError, UnknownActorError, UsageError

if TYPE_CHECKING:
    from casty_trio._actors.base_runtime import BaseRuntime
    from casty_trio._actors.services.local_receptionist import LocalReceptionist

RETRY_DELAY: Final = 1.0
"""Seconds after which a waiting ask tries the listed instances again, and notices a shutdown or a silent node."""

type Unreached = dict[Instance, str]
"""The instances that an ask has not reached, each with the reason."""


class ServiceRef(ActorRef[Any]):
    """The ref of `ActorSystem.service_ref`. It has no ``deliver``, so `ActorRuntime.ask` calls its `ask`."""

    __slots__ = ("_choice", "_runtime", "_services", "key")
    _encoding_advice = "store or send the ServiceKey instead"

    def __init__(
        self, runtime: BaseRuntime, services: LocalReceptionist, choice: InstanceChoice, key: ServiceKey[Any]
    ) -> None:
        check_key(key)
        self._runtime = runtime
        self._services = services
        self._choice = choice
        self.key: ServiceKey[Any] = key

    @property
    def address(self) -> ActorAddress:
        return self._runtime.address_of(f"/$services/{quote_name(self.key.name)}", 0)

    # --- Tells --------------------------------------------------------------------------------------------------------

    def _tell_now(self, message: object) -> None:
        if (instance := self._choose_or_drop(message)) is not None:
            instance.tell(message)

    def _tell_later(self, message: object) -> HeldCall:
        self._runtime.check_thread()
        # The instance is chosen after the commit. The trace of the handler has ended by then, so we record the span now.
        return super()._tell_later(self._runtime.wrap_tell(self, message))

    async def send(self, message: object) -> None:
        await checkpoint()
        if (instance := self._choose_or_drop(message)) is not None:
            await instance.send(message)

    def _choose_or_drop(self, message: object) -> ActorRef[Any] | None:
        """Choose the instance for a tell. If there is none, the message becomes a dead letter."""
        instance = self._choice.choose(self.key, "tell")
        if instance is None:
            self._runtime.dead_letter(message, self, self.describe_failure({}))
            return None
        return instance.for_service(self.key.name)

    # --- Asks and streams ---------------------------------------------------------------------------------------------

    async def ask(
        self,
        msg_factory: Callable[[ActorRef[Any]], Any],
        timeout: float | timedelta,
        watch: bool,
        idempotency_key: str | None,
    ) -> Any:
        """Ask one instance, or wait for one. `ServiceAsk` decides whether another one is asked after an error."""
        if idempotency_key is not None:
            raise UsageError(
                f"a repeated ask of {self!r} may reach another instance, which does not know the idempotency key: "
                "ask one ref of lookup(), or use an Entity"
            )
        self._runtime.check_running()
        self._runtime.check_loop()
        timeout = to_seconds("timeout", timeout)
        if not callable(msg_factory):
            raise message_factory_error(msg_factory)
        return await ServiceAsk(self, self._runtime, self._choice, msg_factory).run(timeout, watch)

    async def find_instance(self, kind: MessageKind, timeout: float, unreached: Unreached) -> tuple[Instance, float]:
        """Choose an instance, or wait up to ``timeout`` seconds for one. Returns it, and the rest of ``timeout``.

        The instances in ``unreached`` are skipped. If no other one is listed within `RETRY_DELAY`, this method empties
        ``unreached``, because a lost connection may be back by then.

        Raises:
            UnknownActorError: there is no instance in time, or the system shuts down.
        """
        deadline = self._runtime.clock() + timeout
        has_waited = False
        while (instance := self._choice.choose(self.key, kind, unreached)) is None:
            self._runtime.check_running()

            # A long wait would use up the time of the clean-ups. A short one lets a leave bridge the move of a service.
            if self._runtime.is_stopping_actors() or (has_waited and self._runtime.is_shutting_down()):
                raise UnknownActorError(f"no actor offers the service {self.key.name!r}, and the system is stopping")

            with anyio.move_on_after(min(timeout, RETRY_DELAY)) as wait:
                await self._wait_for_listing(unreached)
            timeout = deadline - self._runtime.clock()
            if timeout <= 0:
                raise UnknownActorError(self.describe_failure(unreached))
            if wait.cancelled_caught:
                unreached.clear()
                has_waited = True
        return instance, timeout

    async def _wait_for_listing(self, skipped: Collection[Instance]) -> None:
        """Wait until an instance is listed that is not in ``skipped``, or until the system has ended."""
        async with self._services.iterate(self.key, 1) as listings:
            async for listing in listings:
                if any(each.ref not in skipped for each in listing.instances):
                    return

    def listed_nodes(self) -> set[int]:
        """The uids of the nodes that offer the service."""
        return {each.ref.address.uid for each in self._services.find(self.key).instances}

    def describe_failure(self, unreached: Unreached) -> str:
        name = self.key.name
        if unreached:
            return f"no actor of the service {name!r} was reached: {'; '.join(dict.fromkeys(unreached.values()))}"
        if not self._services.remote.is_connected():
            return f"no actor of the service {name!r} is known, because this process is not connected to its cluster"
        return f"no actor offers the service {name!r}: check the name of the key, or spawn one with Behaviors.discoverable"


class ServiceAsk:
    """One ask by key, which tries one instance after the other within its timeout.

    It goes on only if no actor has started to handle its message (R3), or if it calls an `idempotent` method (R4).
    """

    def __init__(
        self, service: ServiceRef, runtime: BaseRuntime, choice: InstanceChoice, msg_factory: Callable[[ActorRef[Any]], Any]
    ) -> None:
        self._service = service
        self._runtime = runtime
        self._choice = choice
        self._msg_factory = msg_factory
        self._unreached: Unreached = {}
        self._rule = ASK_BY_KEY  # until the first message exists
        self._timeout = math.inf
        self._may_have_run = False
        self._lost_at: set[int] = set()  # the uids of the nodes that have not replied to an attempt
        self._node_check: ScheduledCall | None = None

    async def run(self, timeout: float, watch: bool) -> Any:
        self._timeout = timeout
        deadline = self._runtime.clock() + timeout
        try:
            while True:
                instance, timeout = await self._service.find_instance("ask", timeout, self._unreached)
                if len(self._lost_at) >= MAX_CRASHES and instance.address.uid not in self._lost_at:
                    self._skip_further_node(instance)
                    continue
                try:
                    return await self._ask(instance, timeout, watch)
                except AskError as error:
                    self._choice.on_ask_failed(instance)
                    self._unreached[instance] = str(error)
                    if not self._goes_on(error):
                        raise
                    self._may_have_run |= isinstance(error, IN_DOUBT)
                    if isinstance(error, OutcomeUnknownError):
                        self._lost_at.add(instance.address.uid)

                timeout = deadline - self._runtime.clock()
                if timeout <= 0:
                    raise UnknownActorError(self._service.describe_failure(self._unreached))
        except (AskError, SystemClosedError) as error:
            if self._may_have_run and (in_doubt := after_repetition(error)) is not error:
                raise in_doubt from error
            raise

    def _skip_further_node(self, instance: Instance) -> None:
        """Keep a call that may have crashed its nodes away from a further one.

        If only connections have broken, one of those nodes stays listed, and gets the next attempt.
        """
        if self._lost_at.isdisjoint(self._service.listed_nodes()):
            raise OutcomeUnknownError(TOO_MANY_CRASHES)
        self._unreached[instance] = TOO_MANY_CRASHES

    def _goes_on(self, error: AskError) -> bool:
        if not self._rule.repeats(error, self._may_have_run):
            return False
        # If all instances are full, the caller has to learn of the overload.
        return not isinstance(error, NO_ROOM) or self._choice.choose(self._service.key, "ask", self._unreached) is not None

    async def _ask(self, instance: Instance, timeout: float, watch: bool) -> Any:
        ref = instance.for_service(self._service.key.name)
        self._choice.on_asked(instance)
        started = self._runtime.clock()
        try:
            reply = await self._runtime.ask(ref, partial(self._create_message, instance), timeout, watch)
            self._choice.on_replied(instance, self._runtime.clock() - started)
            return reply
        finally:
            self._choice.on_ask_ended(instance)
            if self._node_check is not None:
                self._node_check.close()
                self._node_check = None

    def _create_message(self, instance: Instance, slot: Any) -> object:
        slot.continue_call(self._timeout)
        message = self._msg_factory(slot)
        if isinstance(message, MethodCall) and message.is_idempotent:
            self._rule = IDEMPOTENT_CALL_BY_KEY
            # A method that blocks its event loop makes each node silent in turn, so a later attempt may take its time.
            if not self._may_have_run:
                self._check_node_later(instance, slot)
        return message

    def _check_node_later(self, instance: Instance, slot: ReplySlot) -> None:
        """End the attempt if its node goes silent. The connection would take several times as long to end."""

        def check() -> None:
            if self._choice.is_better_to_leave(self._service.key, instance):
                slot.fail(OutcomeUnknownError(f"the node of {instance.path} does not reply"))
            else:
                self._check_node_later(instance, slot)

        self._node_check = self._runtime.call_later(RETRY_DELAY, check)
