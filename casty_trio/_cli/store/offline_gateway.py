"""Encodes and decodes stored values in commands that run no system."""

from typing import Any, NoReturn

from casty_trio._actors.runtime import ActorRuntime
from casty_trio._base.env import Env
from casty_trio._base.refs.address import ActorAddress
from casty_trio._base.refs.ref import ActorRef
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._wire.serialization import refs
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio.errors import UsageError


class _StoredRef(ActorRef[Any]):
    """A ref from a workflow's journal that cannot send. It keeps its stored bytes, so replayed arguments still match."""

    def __init__(self, code: int, payload: memoryview) -> None:
        self.encoded = code, bytes(payload)

    @property
    def address(self) -> ActorAddress:
        return ActorAddress("check", f"/{self.encoded[1].hex()}")

    def _tell_now(self, message: object) -> None:
        _refuse_io()

    async def send(self, message: object) -> None:
        _refuse_io()


def _refuse_io(*arguments: object) -> NoReturn:
    raise UsageError("run sends a message to an actor, which each replay would repeat: send it in a step")


def offline_gateway(env: Env) -> EntityGateway:
    """Create an `EntityGateway` only for its codecs, to read and write stored workflows. Any call of an entity raises."""

    def entity_ref(type_name: str, entity_id: str) -> _StoredRef:
        code, payload = refs.pack_entity(type_name, entity_id)
        return _StoredRef(code, memoryview(payload))

    codec = StateCodec(Codec(), lambda ref: ref.encoded if isinstance(ref, _StoredRef) else None, _StoredRef)
    return EntityGateway(ActorRuntime("check", None, env), codec, _refuse_io, entity_ref)
