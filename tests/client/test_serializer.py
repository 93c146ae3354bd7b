"""Custom serializers of clients and nodes."""

import json
from dataclasses import dataclass
from typing import Any

import cattrs
import pytest

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ShardEnvelope
from casty_trio.actors import as_converter
from casty_trio.errors import EncodeError, MessageTooLargeError, ReplyDecodeError, RequestRefusedError, SettingsError
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import make_client, make_node, small_link


class Money:
    """Type that neither msgspec nor cattrs can encode."""

    def __init__(self, cents: int) -> None:
        self.cents = cents


@dataclass(frozen=True)
class Double:
    """Requests twice the amount."""

    money: Money
    reply_to: ActorRef[Money]


class MoneySerializer:
    """Encodes `Money` as JSON. ``broken`` selects a fault."""

    types = (Money,)

    def __init__(self, *, broken: str = "") -> None:
        self.broken = broken

    def encode(self, value: Money) -> bytes:
        if self.broken == "encode":
            raise ValueError("no")
        text: Any = json.dumps([value.cents] * (10_000 if self.broken == "large" else 1))
        return text if self.broken == "text" else text.encode()  # type: ignore[no-any-return] # as untyped code could do

    def decode(self, data: bytes, kind: type[Any]) -> Any:
        if self.broken == "decode":
            raise ValueError("no")
        return 5 if self.broken == "kind" else kind(json.loads(data)[0])


def bank(entity_id: str) -> Behavior[Double]:
    def receive(ctx: ActorContext[Double], message: Double) -> None:
        message.reply_to.tell(Money(2 * message.money.cents))

    return Behaviors.receive(receive)


def doubled(on_node: MoneySerializer, on_client: MoneySerializer) -> int:
    """Ask an entity to double 21, and return its reply."""

    found = list[int]()

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, converter=as_converter(on_node), settings=small_link()) as node:
            node.spawn(Behaviors.sharded(bank, num_shards=3), "bank")
            async with make_client(sim, serializer=on_client, settings=small_link()) as client:
                banks: ActorRef[ShardEnvelope[Double]] = client.entity_ref("bank", num_shards=3)
                money: Money = await client.ask(banks, double)
                found.append(money.cents)

    simulate(scenario, 1)
    return found[0]


def double(reply_to: ActorRef[Money]) -> ShardEnvelope[Double]:
    return ShardEnvelope("a", Double(Money(21), reply_to))


def test_custom_serializer_encodes_messages_and_replies() -> None:
    assert doubled(MoneySerializer(), MoneySerializer()) == 42


@pytest.mark.parametrize(
    ("on_node", "on_client", "error"),
    [
        ("decode", "", RequestRefusedError),
        ("kind", "", RequestRefusedError),
        ("", "decode", ReplyDecodeError),
        ("", "encode", EncodeError),
        ("", "text", EncodeError),
        ("", "large", MessageTooLargeError),
    ],
)
def test_faulty_serializer_raises_the_usual_errors(on_node: str, on_client: str, error: type[Exception]) -> None:
    """Size limits apply as for other types."""
    with pytest.raises(error):
        doubled(MoneySerializer(broken=on_node), MoneySerializer(broken=on_client))


def test_invalid_serializer_is_refused() -> None:
    with pytest.raises(SettingsError, match="serializer must have types, encode"):
        as_converter(5)  # type: ignore[arg-type]
    with pytest.raises(SettingsError, match="base must be of class"):
        as_converter(MoneySerializer(), base=5)  # type: ignore[arg-type]
    unfit = MoneySerializer()
    unfit.types = ("Money",)  # type: ignore[assignment]
    with pytest.raises(SettingsError, match="types must be a class, not 'Money'"):
        as_converter(unfit)


def test_serializer_extends_a_copy_of_the_base_converter() -> None:
    """Encoded data that is not bytes is refused before the serializer gets it."""
    base = cattrs.Converter()
    base.register_unstructure_hook(complex, str)
    converter = as_converter(MoneySerializer(), base)
    assert converter is not base
    assert converter.unstructure(1j) == "1j"
    assert converter.unstructure(Money(5)) == b"[5]"
    assert converter.structure(b"[5]", Money).cents == 5
    with pytest.raises(ValueError, match="a Money must be encoded as bytes, not as str"):
        converter.structure("[5]", Money)
