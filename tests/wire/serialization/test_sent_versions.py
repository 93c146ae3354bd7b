"""W13: arguments, replies and messages between two releases are converted by upcasters, or refused."""

import subprocess
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import cattrs
import msgspec
import pydantic
import pytest

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, Entity, message, reentrant
from casty_trio._wire.serialization.codec import Codec
from casty_trio._wire.serialization.stored.versions import upcast_sent
from casty_trio.errors import DecodeError, ReplyDecodeError, RequestRefusedError
from tests.helpers.event_loops import long_on_asyncio
from tests.wire.serialization.generated_messages import read_ref, write_ref

NEWER = "sent.Price was sent in version 2, and its receiver knows 1"


def price_class(version: int) -> Any:
    """Version 2 counts cents under another name, so both a missing and a second conversion show."""
    upcasters = [lambda old: {"cents": old["euros"] * 100}][: version - 1]
    return message("sent.Price", upcasters=upcasters)(make_dataclass("Price", [("cents" if upcasters else "euros", int, 0)]))


def in_shape(shape: str, version: int) -> Any:
    """Return a message of a release, with a price of 3 euros somewhere in it."""
    cls = price_class(version)
    price = cls(3 if version == 1 else 300)

    class Line(NamedTuple):
        count: int
        price: cls

    annotation, value = {
        "itself": (None, price),
        "field": (cls | None, price),
        "containers": (dict[str, list[cls]], {"a": [price]}),
        "union": (cls | Path, price),
        "any": (Any, [price, 1]),
        "array": (Line, Line(1, price)),
        "model": (model := pydantic.create_model("Model", price=(cls, ...)), model(price=price)),
        "class in any": (Any, message("sent.Box")(make_dataclass("Box", [("price", cls)]))(price)),
    }[shape]
    filler = [(f"field{number}", int, 0) for number in range(15 if shape == "field" else 0)]  # a longer header
    return value if annotation is None else make_dataclass("Order", [("value", annotation), *filler])(value)


def encode(value: object, *, has_versions: bool = True) -> tuple[str, bytes]:
    return Codec(upcast=upcast_sent if has_versions else None).encode(value, write_ref)


def decode(encoded: tuple[str, bytes], like: object, *, has_versions: bool = True) -> object:
    return Codec([type(like)], upcast=upcast_sent if has_versions else None).decode(*encoded, read_ref)


shapes = pytest.mark.parametrize(
    "shape", ["itself", "field", "containers", "union", "any", "array", "model", "class in any"]
)


@shapes
@pytest.mark.parametrize("sent_version", [1, 2])
def test_receiver_converts_only_an_older_version(shape: str, sent_version: int) -> None:
    encoded = encode(in_shape(shape, sent_version))
    expected = in_shape(shape, 2)
    assert decode(encoded, expected) == expected


@shapes
def test_receiver_refuses_a_newer_version(shape: str) -> None:
    encoded = encode(in_shape(shape, 2))
    with pytest.raises(DecodeError, match=NEWER):
        decode(encoded, in_shape(shape, 1))


@shapes
@pytest.mark.parametrize("sender_has_versions", [False, True])
def test_peer_of_0_2_0_exchanges_the_same_version(shape: str, sender_has_versions: bool) -> None:
    value = in_shape(shape, 2)
    assert decode(encode(value, has_versions=sender_has_versions), value, has_versions=not sender_has_versions) == value


def test_newer_class_that_the_value_lacks_is_no_reason_to_refuse_it() -> None:
    old, new = (make_dataclass("Order", [("prices", list[price_class(version)])])([]) for version in (1, 2))
    assert decode(encode(new), old) == old


@pytest.mark.parametrize("is_any", [False, True])
def test_class_inside_an_upcast_class_is_converted_only_by_the_outer_upcaster(is_any: bool) -> None:
    def convert(old: Any) -> Any:
        return {"price": ["sent.Price", {"cents": 7}] if is_any else {"cents": 7}}

    def order(version: int, amount: int) -> Any:
        price = price_class(version)
        cls = make_dataclass("Order", [("price", Any if is_any else price)])
        return message("sent.Order", upcasters=[convert][: version - 1])(cls)(price(amount))

    encoded = encode(order(1, 3))
    expected = order(2, 7)
    assert decode(encoded, expected) == expected


def test_class_that_a_hook_passes_on_is_not_converted_within_one_release() -> None:
    converter = cattrs.Converter()
    converter.register_unstructure_hook_factory(
        lambda cls: cls is SimpleNamespace, lambda _, own: lambda box: own.unstructure(box.price, Any)
    )
    converter.register_structure_hook_factory(
        lambda cls: cls is SimpleNamespace, lambda _, own: lambda plain, _: SimpleNamespace(price=own.structure(plain, Any))
    )
    order = make_dataclass("Order", [("box", SimpleNamespace)])(SimpleNamespace(price=price_class(2)(300)))
    codec = Codec(converter=converter, upcast=upcast_sent)
    assert codec.decode(*codec.encode(order, write_ref), read_ref) == order


def test_struct_that_forbids_unknown_fields_is_sent_as_before() -> None:
    strict = msgspec.defstruct("Strict", [("count", int)], forbid_unknown_fields=True)(1)
    assert encode(strict) == encode(strict, has_versions=False)


def release(version: int) -> SimpleNamespace:
    price = price_class(version)
    three = price(3 if version == 1 else 300)

    @dataclass
    class Receipt:
        total: price

    class Till(Entity[None]):
        async def take(self, amount: price) -> str:
            return repr(amount)

        async def read(self) -> Receipt:
            return Receipt(three)

    class Ticker(Actor):
        @reentrant
        async def follow(self) -> AsyncIterator[price]:
            yield three

    return SimpleNamespace(three=three, till=Till, ticker=Ticker)


@asynccontextmanager
async def client_of(node: SimpleNamespace, folder: Path) -> AsyncGenerator[ClusterClient]:
    async with ClusteredActorSystem("shop", store=folder / "shop.db") as system:
        system.serve(node.till)
        system.spawn(Behaviors.sharded(node.ticker))
        async with ClusterClient(system_name="shop", store=folder / "shop.db") as client:
            yield client


@pytest.mark.anyio
async def test_new_client_converts_replies_and_an_old_node_refuses_its_arguments(tmp_path: Path) -> None:
    old, new = release(1), release(2)
    async with client_of(old, tmp_path) as client:
        for _ in range(2):  # the second reply comes from the store
            assert (await client.entity(new.till, "a", idempotency_key="1").read()).total == new.three
        async with client.stream(client.proxy(new.ticker, "a").follow) as items:
            assert [each async for each in items] == [new.three]
        with pytest.raises(RequestRefusedError, match=NEWER):
            await client.entity(new.till, "a").take(new.three)


@pytest.mark.anyio
@long_on_asyncio
async def test_new_node_converts_arguments_and_an_old_client_refuses_its_replies(tmp_path: Path) -> None:
    old, new = release(1), release(2)
    async with client_of(new, tmp_path) as client:
        assert await client.entity(old.till, "a").take(old.three) == repr(new.three)
        with pytest.raises(ReplyDecodeError, match=NEWER):
            await client.entity(old.till, "a").read()


SHOP = """
from dataclasses import dataclass
from casty_trio import Actor, ApplicationError, Entity, message

@message("shop:Usage", upcasters={upcasters})
@dataclass
class Usage:
    {field}: int = 0

class Exceeded(ApplicationError):
    usage: Usage

class Methods:
    async def take(self, usage: Usage) -> int:
        return usage.{field}

    async def give(self) -> Usage:
        return Usage(3)

    async def refuse(self) -> None:
        error = Exceeded()
        error.usage = Usage(3)
        raise error

class Account(Methods, Entity[None]): ...
class Meter(Methods, Actor): ...
"""

CALLER = """
import anyio
from casty_trio import ClusterClient
from casty_trio.errors import CastyError
from shop import Account, Exceeded, Meter, Usage

async def outcome(call):
    try:
        return "right" if await call in (3, Usage(3)) else "wrong"
    except Exceeded as error:
        if not hasattr(error, "usage"):
            return "refused"
        return "right" if error.usage == Usage(3) else "wrong"
    except CastyError as error:
        return "refused" if "was sent in version 2" in str(error) else repr(error)

async def main():
    async with ClusterClient(system_name="shop", store="../shop.db") as client:
        for proxy in (client.entity(Account, "a"), client.proxy(Meter, "a")):
            print(await outcome(proxy.take(Usage(3))), await outcome(proxy.give()), await outcome(proxy.refuse()))

anyio.run(main)
"""


@pytest.mark.parametrize(
    ("of_node", "of_caller", "outcomes"), [("new", "old", "right refused refused"), ("old", "new", "refused right right")]
)
def test_each_value_between_real_processes_is_right_or_refused(
    of_node: str, of_caller: str, outcomes: str, tmp_path: Path
) -> None:
    for name, field, upcasters in (("old", "posts", "[]"), ("new", "messages", '[lambda old: {"messages": old["posts"]}]')):
        (tmp_path / name).mkdir()
        (tmp_path / name / "shop.py").write_text(SHOP.format(field=field, upcasters=upcasters))

    command = [
        sys.executable,
        "-m",
        "casty_trio",
        "node",
        "shop:Account",
        "shop:Meter",
        "--system=shop",
        "--store=../shop.db",
    ]
    with subprocess.Popen(command, cwd=tmp_path / of_node, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None
            assert " runs at " in node.stdout.readline()
            printed = subprocess.check_output([sys.executable, "-c", CALLER], cwd=tmp_path / of_caller, text=True)
        finally:
            node.kill()
    assert printed.splitlines() == [outcomes, outcomes]
