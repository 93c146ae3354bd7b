"""Puts a message into a `TracedMessage`, with the trace and the carried values of its sender. It needs no OpenTelemetry."""

from typing import Any, cast

from msgspec.structs import replace

from casty_trio._base.carried_values import current_values
from casty_trio._base.public_modules import is_library_module
from casty_trio._base.refs.entity import ShardEnvelope
from casty_trio._base.refs.keyed_message import KeyedMessage
from casty_trio._base.refs.ref import ActorRef, ShardedRef
from casty_trio._base.refs.traced_message import NO_TRACE, TraceContext, TracedMessage
from casty_trio._wire.serialization.types.method_calls import StreamItem
from casty_trio._wire.serialization.types.type_names import wire_name


def with_sender(ref: ActorRef[Any] | None, message: object, trace: TraceContext | None = None) -> Any:
    """Wrap a message with ``trace`` and the current values. A message that is wrapped already keeps those of its sender."""
    values = current_values.get()
    if trace is None and not values:
        return message
    content, _ = content_of(message)
    if is_internal(content) and not is_call(content):
        return message
    return _enclose(ref, message, replace(trace or NO_TRACE, carried=values))


def is_call(message: object) -> bool:
    """Whether a message is the call of an entity's method."""
    return is_internal(message) and wire_name(type(message)) == "casty_trio.Call"


def is_internal(message: object) -> bool:
    """Whether a message is one of the library: an event, a query, an envelope, or one that is only forwarded."""
    return is_library_module(type(message).__module__) or isinstance(message, StreamItem)


def content_of(message: object) -> tuple[object, str]:
    """Unwrap a message from its `ShardEnvelope` and `KeyedMessage`. Returns it, and the entity id or an empty string."""
    entity_id: object = ""
    if isinstance(message, ShardEnvelope):
        entity_id = message.entity_id
        message = cast("ShardEnvelope[object]", message).message
    return message.message if isinstance(message, KeyedMessage) else message, entity_id if isinstance(entity_id, str) else ""


def _enclose(ref: ActorRef[Any] | None, message: object, context: TraceContext) -> Any:
    """Return ``message`` with the context attached, as a `TracedMessage`.

    For a `KeyedMessage`, only the content is wrapped, so that the key stays readable. The same applies to a `ShardEnvelope`
    that goes to the ref of a sharded type, or that contains a `KeyedMessage`.
    """
    if isinstance(message, KeyedMessage):
        return KeyedMessage(message.key, TracedMessage(context, message.message))
    if isinstance(message, ShardEnvelope):
        content: object = cast("ShardEnvelope[object]", message).message
        if isinstance(content, KeyedMessage) or isinstance(ref, ShardedRef):
            return ShardEnvelope(message.entity_id, _enclose(ref, content, context))
    return TracedMessage(context, message)
