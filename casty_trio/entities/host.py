"""The durable behaviour that runs the methods of one entity.

`DurableActor` handles a `Call` in two parts. It awaits `EntityHost.run`, which runs the method and collects its effects in a
`Transaction`. Then it calls `EntityHost.finish` as the handler of any durable actor, which turns the transaction into the
change that is stored. So commits, repeated asks, stored messages and timers work as they do for behaviours.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import anyio
from msgspec.structs import replace

from casty_trio.actors.actor_task import running_task
from casty_trio.actors.keyed_asks import AskKey
from casty_trio.actors.refs import ReplySlot
from casty_trio.actors.runtime import ActorRuntime
from casty_trio.actors.tracing_switch import untraced
from casty_trio.actors.watchdog import waiting_place
from casty_trio.entities.application_errors import application_error_in
from casty_trio.entities.context import EntityContext
from casty_trio.entities.entity import Entity
from casty_trio.entities.entity_type import EntityType, Method
from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.messages import Call, Refused, Reply, Returned, stored_reply
from casty_trio.entities.transaction import Transaction, current_transaction
from casty_trio.errors import (
    EncodeError,
    HandlerTimeoutError,
    InvalidCallError,
    UnknownTypeNameError,
    UsageError,
)
from casty_trio.failure_guards import as_failure
from casty_trio.held_calls import HeldMethodCalls, drop_calls, held_calls, method_calls
from casty_trio.model.behavior import SAME, Behaviors, DurableMethods, MethodResult, Sharded
from casty_trio.model.context import ActorContext, Behavior
from casty_trio.model.failures import describe_error, escaped
from casty_trio.model.restart_strategies import Directive, OneForOneStrategy
from casty_trio.serialization.encoding_errors import name_of
from casty_trio.stores.state_index import IndexValues

CONTINUE: Final = OneForOneStrategy(decider=lambda failure: Directive.resume)
"""A method that fails has changed nothing, so its entity continues."""


class EntityHost:
    """Runs the methods of one entity on this node.

    Parameters:
        entity_type: its class.
        construct: calls the constructor of the program with the new object.
        actor: the context of its actor.
        gateway: encodes errors, and reaches other entities.
        runtime: the actors of the node.
    """

    def __init__(
        self,
        entity_type: EntityType,
        construct: Callable[[Entity[Any]], None],
        actor: ActorContext[Call],
        gateway: EntityGateway,
        runtime: ActorRuntime,
    ) -> None:
        self._type = entity_type
        self._actor = actor
        self._gateway = gateway
        self._runtime = runtime
        self._instance = entity_type.cls.__new__(entity_type.cls)
        self._instance.ctx = EntityContext(self._instance, actor, gateway, runtime.env)
        construct(self._instance)
        self._result: tuple[Reply, Transaction | None] | Exception | None = None  # from `run` to `finish`
        self.outcome: str = "ok"

    @property
    def instance(self) -> Entity[Any]:
        """The object of the entity class."""
        return self._instance

    @property
    def time_limit(self) -> float:
        """See `MethodRunner`."""
        return self._type.options.timeout

    def check_known(self, message: object) -> None:
        """See `MethodRunner`."""
        if isinstance(message, Call):
            method = self._type.methods.get(message.method)
            if method is None or not method.knows(message.arguments):
                raise UnknownTypeNameError(
                    f"{self._type.name} has no method {message.method}({', '.join(message.arguments)}) on this node: update "
                    "the node, or keep the method and its parameters as long as tells and timers for it are stored"
                )

    def may_wait(self, message: object) -> bool:
        """See `MethodRunner`."""
        method = self._type.methods.get(message.method) if isinstance(message, Call) else None
        return method is None or method.may_wait(self._instance)

    def index_of(self, state: Any) -> IndexValues:
        """See `MethodRunner`."""
        return self._type.index.values_of(state)

    def describe(self, message: object) -> str:
        """See `MethodRunner`."""
        return f"{self._type.name}.{escaped(message.method)}" if isinstance(message, Call) else name_of(type(message))

    async def run(self, state: Any, message: object, key: AskKey | None, position: int) -> str:
        """See `MethodRunner`."""
        self.outcome = "ok"
        try:
            if not isinstance(message, Call):
                raise UsageError(f"{self._type.name} is an entity with methods: call them through system.entity(...)")
            try:
                method = self._type.method(message.method)
                arguments = method.decode_arguments(message.arguments, stored=position > 0)
            except InvalidCallError as error:
                self.outcome = "refused"
                self._result = Refused(str(error)), None
                if isinstance(message.reply_to, ReplySlot):
                    message.reply_to.key = None  # the method has not run, so the key stays unused
                return str(error) if message.reply_to is None else ""
            call_id = self._actor.ask_id or message.id or self._runtime.env.token(16).hex()
            has_key, position = key is not None and key.keep > 0, position if key is None else key.message
            transaction = Transaction(self._instance, state, call_id, has_key=has_key, position=position)
            return await self._run_transaction(method, arguments, transaction, has_caller=message.reply_to is not None)
        except BaseException as error:
            self._result = as_failure(error)
            if self._result is None:  # the actor is cancelled
                raise
            return ""

    async def _run_transaction(
        self, method: Method, arguments: dict[str, Any], transaction: Transaction, *, has_caller: bool
    ) -> str:
        try:
            result = await self._await_method(method, arguments, transaction)
            transaction.check_awaited()
            self._type.check_state(transaction.state)
            if transaction.deletes and transaction.events:
                raise UsageError(f"{method.title} emits an event and deletes all events: use self.ctx.tell instead")
            self._result = Returned(_encode_result(method, result)), transaction
        except BaseException as error:
            drop_calls(transaction.held)
            answer = application_error_in(error)
            if answer is None:
                raise
            self.outcome = "application_error"
            if not has_caller:
                return f"its method has raised {describe_error(answer)}"
            self._result = self._gateway.errors.encode(answer), None
        return ""

    async def _await_method(self, method: Method, arguments: dict[str, Any], transaction: Transaction) -> object:
        """Await a method, and hold back what it sends."""
        task = running_task()
        transaction_before = current_transaction.set(transaction)
        calls = HeldMethodCalls(transaction.held, lambda: transaction.is_open and running_task() is task)
        calls_before = method_calls.set(calls)
        try:
            if method.may_wait(self._instance):
                return await self._await_in_time(method, arguments)
            return await getattr(self._instance, method.name)(**arguments)  # a time limit could not cancel it
        finally:
            transaction.is_open = False
            method_calls.reset(calls_before)
            current_transaction.reset(transaction_before)

    async def _await_in_time(self, method: Method, arguments: dict[str, Any]) -> object:
        timeout, task, place = self.time_limit, running_task(), ""
        frames = None

        def cancel() -> None:
            nonlocal place
            place = "" if task is None else waiting_place(task)
            scope.cancel()

        with anyio.CancelScope() as scope:
            limit = self._runtime.call_later(timeout, cancel)
            try:
                return await getattr(self._instance, method.name)(**arguments)
            except BaseException as cancelled:
                if scope.cancel_called and cancelled.__traceback__:
                    frames = cancelled.__traceback__.tb_next
                raise
            finally:
                limit.close()
        error = HandlerTimeoutError(
            f"{method.title} took more than {timeout:g} s, and was cancelled: if it needs more time, raise timeout= in the "
            "keywords of its class"
        )
        error.add_note(f"It was {place}")  # in the log, and not in the error of the caller
        raise error.with_traceback(frames)  # the log and the inspector show the lines at which the method has waited

    def finish(self, ctx: ActorContext[Call], state: Any, message: Any) -> Behavior[Call]:
        """The handler of the durable actor: send what the method has sent, and return its change.

        Raises:
            Exception: the failure of the method.
        """
        outcome, self._result = self._result, None
        assert outcome is not None  # `run` has come first
        if isinstance(outcome, Exception):
            raise outcome
        reply, transaction = outcome
        calls = held_calls()
        assert calls is not None  # the handler of a durable actor runs
        calls += () if transaction is None else transaction.held
        if message.reply_to is not None and message.id:
            with untraced():  # as all replies
                message.reply_to.tell(stored_reply(message.id, self._gateway.codec.encode(reply, check=False)))
        elif message.reply_to is not None:
            message.reply_to.tell(reply)
        if transaction is None:
            return MethodResult(state, is_discarded=True)
        if not (transaction.has_used_state or transaction.events or transaction.deletes):
            return SAME
        return MethodResult(transaction.state, tuple(transaction.events), deletes=transaction.deletes)


def _encode_result(method: Method, result: object) -> bytes:
    try:
        return method.result.encode(result, check=True)
    except EncodeError as error:
        raise EncodeError(f"the result of {method.title} does not fit its annotation: {error}") from error


def sharded_behavior(
    entity_type: EntityType, construct: Callable[[Entity[Any]], None], gateway: EntityGateway, runtime: ActorRuntime
) -> Sharded[Call]:
    """Return the sharded type for an entity class; `EntityHost` describes the parameters.

    Raises:
        UsageError: the initial state cannot be created or stored.
    """
    initial_state, options = entity_type.initial_state(), entity_type.options
    gateway.codec.declare(entity_type.state_type)
    gateway.codec.encode(initial_state)

    def start(actor: ActorContext[Call]) -> Behavior[Call]:
        host = EntityHost(entity_type, construct, actor, gateway, runtime)
        return DurableMethods(initial_state, host.finish, runner=host, state_type=entity_type.state_type)

    def new_entity(entity_id: str) -> Behavior[Call]:
        return Behaviors.supervise(Behaviors.setup(start), CONTINUE)

    sharded = Behaviors.sharded(
        new_entity,
        num_shards=options.num_shards,
        role=options.role,
        passivation=options.passivation,
        mailbox=options.mailbox,
        event_retention=options.event_retention,
    )
    return replace(sharded, is_durable=True)
