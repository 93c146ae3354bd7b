"""The side of the caller: a handle encodes arguments, and calls the entity of its workflow through a proxy."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from types import new_class
from typing import Any, NamedTuple, TypeVar, Unpack, cast

import anyio
from msgspec.structs import replace

from casty_trio._base.interfaces.workflow_handle import StartKeywords, WorkflowHandle, WorkflowInfo
from casty_trio._base.validation import check_flag
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.messages import Raised
from casty_trio._durable.entities.proxy import ProxyWrapper, RemoteMethod, ToldCall, new_proxy, stored_calls, target_of
from casty_trio._durable.entities.running_method import current_method
from casty_trio._workflows.awaited_calls import ChildType
from casty_trio._workflows.queue_place import new_ticket, start_options
from casty_trio._workflows.queues.queue_entity import QueueEntity
from casty_trio._workflows.records import PLAIN_START, JournalEntry, WorkflowState, decode_error
from casty_trio._workflows.result_queries import ReadWorkflow, WorkflowReply, unknown_workflow
from casty_trio._workflows.steps.attempts import current_step
from casty_trio._workflows.steps.decorator import check_size
from casty_trio._workflows.workflow import options_of
from casty_trio._workflows.workflow_entity import WorkflowEntity
from casty_trio._workflows.workflow_type import WorkflowType
from casty_trio.errors import (
    DecodeError,
    InvalidCallError,
    ReplyDecodeError,
    UnknownActorError,
    UnknownWorkflowError,
    WorkflowEndedError,
    WorkflowPausedError,
)

A = TypeVar("A")
R = TypeVar("R")


class HostedType(NamedTuple):
    """A workflow class, and the generated entity class (``host``) that stores and runs its workflows."""

    workflow: WorkflowType
    host: type[WorkflowEntity]


def hosted_type(gateway: EntityGateway, cls: Any) -> HostedType:
    """Return the `WorkflowType` and the entity class for a workflow class. The first use checks it and creates both.

    Raises:
        UsageError: it is no workflow class, or one that cannot be served.
    """
    options = options_of(cls)
    if cls not in gateway.wrapped_types:
        gateway.codec.declare(WorkflowState, JournalEntry, ReadWorkflow, WorkflowReply)
        keywords = {"name": options.name, "num_shards": options.num_shards, "role": options.role}
        host = new_class(
            cls.__name__, (WorkflowEntity,), keywords, lambda members: members.update(__module__=cls.__module__)
        )
        gateway.wrapped_types[cls] = HostedType(WorkflowType(cls, gateway.codec), host)
    return cast("HostedType", gateway.wrapped_types[cls])


class ProxyHandle(WorkflowHandle[A, R], ProxyWrapper):
    """A `WorkflowHandle` that calls the entity of its workflow through a proxy."""

    __slots__ = ("_proxy", "_target", "_type")

    def __init__(self, gateway: EntityGateway, cls: Any, workflow_id: str, timeout: float | None) -> None:
        self._type, host = hosted_type(gateway, cls)
        self._proxy = new_proxy(gateway, host, workflow_id, timeout, None)
        self._target = target_of(self._proxy)

    def __repr__(self) -> str:
        return f"<workflow {self._name}>"

    @property
    def id(self) -> str:
        return self._target.id

    async def start(self, argument: object = None, /, **options: Unpack[StartKeywords]) -> bool:
        return bool(await self._proxy.start.call((), self._start_arguments(argument, options), identity=[argument]))

    async def send(self, message: object, /) -> None:
        remote, values = self._send(message)
        if not await self._call_started(partial(remote.call, (), values, identity=[message])):
            raise WorkflowEndedError(f"the workflow {self._name} has ended, so it receives no more messages")

    async def cancel(self, *, force: bool = False) -> None:
        await self._call_started(partial(self._proxy.cancel, force))

    async def resume(self, *, force: bool = False, accept_stored: bool = False) -> None:
        await self._call_started(partial(self._proxy.resume, force, accept_stored))

    async def info(self) -> WorkflowInfo:
        if stored_calls.get() is not None:
            return cast("WorkflowInfo", await self._proxy.info())
        return (await self._read(waits=False))[0]

    async def result(self) -> R:
        decode = self._type.run.result.decode
        if (calls := stored_calls.get()) is not None:
            return cast("R", await calls.result(self._target, decode))
        if (step := current_step.get()) is not None and step.admission is not None:
            step.admission.leave_place_on_node()
        info, reply = await self._read(waits=True)
        if reply.outcome is None:
            raise WorkflowPausedError(f"the workflow {self._name} is paused, because {info.reason}")
        if isinstance(reply.outcome, Raised):
            raise decode_error(self._target.gateway.errors, reply.outcome)
        try:
            return cast("R", decode(reply.outcome.value))
        except DecodeError as error:
            raise ReplyDecodeError(f"the workflow {self._name} has ended, but its result cannot be read: {error}") from error

    def as_tell(self, name: str, args: tuple[object, ...], kwargs: Mapping[str, object]) -> list[ToldCall]:
        """Translate ``ctx.tell(handle.<name>, ...)`` into the entity calls that the sender has to store.

        This sends nothing. It raises an `InvalidCallError` unless ``name`` is start, send, cancel or resume.
        """
        if name in ("cancel", "resume"):
            remote: RemoteMethod = getattr(self._proxy, name)
            return [(remote, remote.method.bind(args, kwargs))]
        if name == "start" and len(args) <= 1:
            return self._stored_start(self._start_arguments(args[0] if args else None, kwargs))
        if name == "send" and len(args) == 1 and not kwargs:
            return [self._send(*args)]
        raise InvalidCallError(
            f"self.ctx.tell takes start, send, cancel or resume of a workflow with their arguments: {name}"
        )

    def as_child(self) -> ChildType:
        """Return the options and codecs of the workflow class, which ``ctx.child`` needs to start it."""
        return ChildType(self._type.options, self._type.run, self._type.encode_argument)

    @property
    def _name(self) -> str:
        return f"{self._target.type.name}/{self._target.id}"

    def _start_arguments(self, argument: object, keywords: Mapping[str, Any]) -> dict[str, Any]:
        """Check and encode the arguments of ``handle.start`` for the call to the workflow's entity.

        Defaults are left out.
        """
        for name in keywords.keys() - StartKeywords.__annotations__:
            raise InvalidCallError(f"start has no option {name}=: it has {', '.join(StartKeywords.__annotations__)}")
        check_flag("reuse_id", keywords.get("reuse_id", False))
        options = start_options(self._type.options, keywords.get("key"), keywords.get("priority", 0), keywords.get("delay"))
        values: dict[str, Any] = {"argument": self._type.encode_argument(argument)}
        if keywords.get("reuse_id"):
            values["reuse_id"] = True
        return values if options == PLAIN_START else values | {"options": options}

    def _stored_start(self, values: dict[str, Any]) -> list[ToldCall]:
        """Return the calls for ``ctx.tell(handle.start, ...)``: the start, and an ``enqueue`` if the class has a queue.

        ``values`` are the arguments of `WorkflowEntity.start`.
        """
        queue = self._type.options.queue
        target = self._target
        options = values.get("options", PLAIN_START)
        if queue is None:
            return [(self._proxy.start, values)]
        # The starts of one commit reach their workflows in any order, so the sender enqueues them (J2). Sending the start
        # through the queue would save a message, but a later `send` or `cancel` could overtake it.
        ticket = new_ticket(target.gateway.runtime.env, queue, target.type.name, target.id, options)
        enqueue = new_proxy(target.gateway, QueueEntity, ticket.queue, None, None).enqueue
        return [(self._proxy.start, values | {"options": replace(options, ticket=ticket)}), (enqueue, {"ticket": ticket})]

    def _send(self, message: object) -> ToldCall:
        codec = self._target.gateway.codec
        codec.declare(type(message))  # only `receive` decodes it, and that names the classes
        return self._proxy.send, {"message": check_size(codec.encode_message(message))}

    async def _call_started(self, call: Callable[[], Awaitable[object]]) -> object:
        """Await a call to the workflow, such as ``send``, and return its result.

        If the workflow is unknown because its start is still in the outbox, this waits for the start, and calls again.
        """
        try:
            return await call()
        except UnknownWorkflowError:
            if stored_calls.get() is not None or current_method.get() is not None:
                raise  # calls are numbered there, so a second one could take effect twice when the caller runs again
        with anyio.move_on_after(self._target.timeout):
            await self._read(waits=False)  # raises the same error, unless a start is under way
        return await call()

    async def _read(self, *, waits: bool) -> tuple[WorkflowInfo, WorkflowReply]:
        target = self._target
        try:
            query = ReadWorkflow(waits)
            reply: WorkflowReply = await target.gateway.query(target.type.name, target.id, query, needs_owner=waits)
        except UnknownActorError:
            raise target.not_served() from None
        if reply.info is None:
            raise unknown_workflow(target.type.name, target.id)
        return reply.info, reply
