"""The calls of ``run`` to entities and to other workflows. They are stored messages in both directions."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from casty_trio.actors.keyed_asks import fingerprint
from casty_trio.entities.messages import Call
from casty_trio.entities.proxy import EntityTarget, RemoteMethod
from casty_trio.errors import UsageError
from casty_trio.model.ref import ActorRef
from casty_trio.serialization.state_codec import encode
from casty_trio.workflows.journal import Request
from casty_trio.workflows.replay import Replay


class WorkflowCalls:
    """Takes the calls that one replay makes through proxies; implements `StoredCalls`.

    Parameters:
        replay: the replay.
        entity_ref: returns the ref for the name of a type and an id, also while no node serves the type.
    """

    def __init__(self, replay: Replay, entity_ref: Callable[[str, str], ActorRef[Any]]) -> None:
        self._replay = replay
        self._entity_ref = entity_ref

    def call(
        self, remote: RemoteMethod, args: tuple[Any, ...], kwargs: Mapping[str, Any], identity: object
    ) -> Coroutine[Any, Any, Any]:
        """See `StoredCalls`."""
        method, target = remote.method, remote.target
        with self._replay.checking():
            self._check(target)
            values = method.bind(args, kwargs)
            arguments = method.encode_arguments(values, check=True)
            digest = fingerprint((target.id, values if identity is None else identity))
        return self._replay.expect_await(method.title, self._call(remote, arguments, digest))

    async def _call(self, remote: RemoteMethod, arguments: dict[str, bytes], digest: bytes) -> Any:
        replay, method, target = self._replay, remote.method, remote.target
        branch = replay.branch(method.title)
        key = branch.next_key(f"{target.type.name}.{method.name}")
        operation = replay.operation(key, "call", f"{target.type.name}/{target.id}.{method.name}", digest)
        message = Call(method.name, arguments, replay.journal.cell.context.self, replay.journal.state.call_id(key))
        request = Request(operation, may_cancel=True, call=(self._entity_ref(target.type.name, target.id), message))
        return replay.decode(f"the result of {method.title}", method.result.decode, await replay.perform(branch, request))

    def result(self, target: EntityTarget, decode: Callable[[bytes], Any]) -> Coroutine[Any, Any, Any]:
        """See `StoredCalls`."""
        with self._replay.checking():
            self._check(target)
            own = self._replay.journal.cell.context.entity
            if (own.shard_type, own.entity_id) == (target.type.name, target.id):
                raise UsageError(
                    "run waits for its own result, which would never come: use another id for the other workflow"
                )
        return self._result(target, decode)

    async def _result(self, target: EntityTarget, decode: Callable[[bytes], Any]) -> Any:
        replay, name, own = self._replay, target.type.name, self._replay.journal.cell.context.entity
        branch = replay.branch(f"the result of {name}")
        key = branch.next_key(f"{name}.result")
        operation = replay.operation(key, "result", f"{name}/{target.id}.result", fingerprint(target.id))
        call_id = replay.journal.state.call_id(key)
        watcher = {"type_name": own.shard_type, "workflow_id": own.entity_id, "call_id": call_id}
        message = Call("watch", {field: encode(value) for field, value in watcher.items()}, id=call_id)
        request = Request(operation, may_cancel=True, call=(self._entity_ref(name, target.id), message))
        return replay.decode(f"the result of {name}", decode, await replay.perform(branch, request))

    def _check(self, target: EntityTarget) -> None:
        if target.gateway is not self._replay.gateway:
            raise UsageError(f"run calls {target.type.name} through a client or another system: do that in a step")
        if target.key is not None:
            raise UsageError("a call of run takes effect once anyway: leave idempotency_key= out")
