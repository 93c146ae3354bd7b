"""The calls of ``run`` to entities and to other workflows. They are stored messages in both directions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, cast

from casty_trio._actors.asks.idempotency_keys import fingerprint
from casty_trio._durable.entities.entity_type import Method
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.proxy import EntityTarget, RemoteMethod
from casty_trio._wire.serialization.stored.state_codec import encode
from casty_trio._workflows.queue_place import start_options
from casty_trio._workflows.queues.queue_options import Queue
from casty_trio._workflows.records import PLAIN_START, StartOptions
from casty_trio._workflows.replay.execution import Execution, Request
from casty_trio._workflows.replay.matching import Arguments
from casty_trio._workflows.workflow_options import WorkflowOptions
from casty_trio.errors import UsageError


class CallWork(NamedTuple):
    """The recipient, the method and the arguments of a message that ``run`` sends.

    It calls an entity, starts a child, or asks for the result of another workflow. The id of a child is in its `Operation`.

    Attributes:
        queue: the queue of a child.
        start: the key and the priority of a child in that queue.
    """

    type_name: str
    entity_id: str
    method: str
    arguments: dict[str, bytes]
    queue: Queue | None = None
    start: StartOptions = PLAIN_START


class ChildType(NamedTuple):
    """The parts of a workflow class that a parent needs to start it: its options, and the codecs of argument and result."""

    options: WorkflowOptions
    run: Method
    encode_argument: Callable[[object], bytes]


class WorkflowCalls:
    """Turns the calls that ``run`` makes to entities and other workflows into operations of the journal.

    Proxies pass their calls to this object while they are used in ``run``. It implements `StoredCalls`.

    Parameters:
        own: the type and the id of the workflow.
    """

    def __init__(self, execution: Execution, gateway: EntityGateway, own: tuple[str, str]) -> None:
        self._execution = execution
        self._gateway = gateway
        self._own = own

    def call(
        self, remote: RemoteMethod, args: tuple[object, ...], kwargs: Mapping[str, object], identity: object
    ) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that sends a call to an entity as a stored message, and waits for the result.

        A replay finds the call in the journal by comparing ``args`` and ``kwargs``. If ``identity`` is not None, the replay
        compares only ``identity``.
        """
        method = remote.method
        target = remote.target
        with self.checking():
            self._check(target)
            encoded = method.encode_arguments(method.bind(args, kwargs), check=True)
            if identity is None:
                arguments = Arguments.of(encoded, method)
            else:
                arguments = Arguments.of({"fingerprint": encode(fingerprint(identity).hex())})
        work = CallWork(target.type.name, target.id, method.name, encoded)
        request = Request("call", f"{target.type.name}/{target.id}.{method.name}", arguments, work)
        return self.perform(method.title, request, method.result.decode)

    def result(self, target: EntityTarget, decode: Callable[[bytes], Any]) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that waits for the result of an independent workflow."""
        name = target.type.name
        with self.checking():
            self._check(target)
            if self._own == (name, target.id):
                raise UsageError(
                    "run waits for its own result, which would never come: use another id for the other workflow"
                )
        request = Request("result", f"{name}/{target.id}.result", work=CallWork(name, target.id, "watch", {}))
        return self.perform(name, request, decode)

    def child(
        self, child: ChildType, argument: object, child_id: str, key: str | None, priority: int
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that starts a child workflow, and waits for its result.

        If ``child_id`` is empty, the id is derived from the parent's id. ``key`` and ``priority`` apply in the child's
        queue. A replay does not compare ``key`` and ``priority``, so a deploy may change them.
        """
        name = child.options.name
        encoded = child.encode_argument(argument)
        arguments = Arguments.of(dict.fromkeys(child.run.parameters, encoded), child.run)
        start = start_options(child.options, key, priority, None)
        work = CallWork(name, child_id, "start_child", {"argument": encode(encoded)}, child.options.queue, start)
        request = Request("child", f"{name}/{child_id}" if child_id else name, arguments, work, (name, child_id))
        return self.perform(name, request, child.run.result.decode)

    def perform(self, title: str, request: Request, decode: Callable[[bytes], Any]) -> Coroutine[Any, Any, Any]:
        return self.expect_await(title, partial(self._execution.perform, request, f"the result of {title}", decode))

    def expect_await(self, title: str, function: Callable[[], Awaitable[Any]]) -> Coroutine[Any, Any, Any]:
        """Wrap a function in a coroutine, and detect a forgotten ``await``.

        If ``run`` returns without awaiting the coroutine, the workflow pauses. ``title`` names the call in the reason.
        """
        unawaited = self._execution.unawaited
        key = object()

        async def operation() -> Any:
            unawaited.pop(key, None)
            return await function()

        unawaited[key] = coroutine = operation()
        cast("Any", coroutine).__qualname__ = title
        self._execution.loop.operations += 1
        return coroutine

    @contextmanager
    def checking(self) -> Generator[None]:
        """Pause the workflow if the block raises a `UsageError`.

        The error must not reach ``run``, whose ``except`` clauses might start a compensation.
        """
        try:
            yield
        except UsageError as error:
            self._execution.refuse(str(error), error)

    def _check(self, target: EntityTarget) -> None:
        if target.gateway is not self._gateway:
            raise UsageError(f"run calls {target.type.name} through a client or another system: do that in a step")
        if target.key is not None:
            raise UsageError("a call of run takes effect once anyway: leave idempotency_key= out")
