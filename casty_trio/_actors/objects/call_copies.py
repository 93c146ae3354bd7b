"""Decides which proxies copy and check their calls (S15). `SerializationCheck.copy_call` makes the copies.

If the cluster chooses the actor's node, that choice must not decide whether caller and actor share objects. The refs of
sharded types and singletons see to that themselves. The proxy does it for the other refs that have no fixed node.
"""

from collections.abc import Callable
from typing import Any

from casty_trio._actors.base_runtime import BaseRuntime
from casty_trio._actors.local_refs import AdapterRef, LocalRef
from casty_trio._actors.pool import PoolWorker
from casty_trio._actors.services.service_ref import ServiceRef
from casty_trio._base.refs.ref import ActorRef
from casty_trio._wire.serialization.types.method_calls import MethodCall

type CopyCall = Callable[[MethodCall], MethodCall]


def copier_for(ref: ActorRef[Any], call_class: type[MethodCall], caller: BaseRuntime) -> CopyCall | None:
    """Return the function that copies a method's calls before they go to ``ref``; None if they need no copy."""
    if isinstance(ref, ServiceRef):
        # A client has no instances, so its connections make the copies. But a stream may be sent again after its reader
        # has changed the arguments.
        is_stream = call_class.item_class is not None
        if caller.clustered or is_stream:
            return lambda call: caller.copy_call(call, None)

    if not isinstance(ref, LocalRef | AdapterRef):
        return None

    # A listing or ``actor_at`` leads directly to the running actor, or to a worker of its pool.
    cell = ref.cell
    while isinstance(cell.policy, PoolWorker):
        cell = cell.policy.pool
    policy = cell.policy
    if not policy.is_hosted:
        return None
    return lambda call: cell.runtime.copy_call(call, policy)
