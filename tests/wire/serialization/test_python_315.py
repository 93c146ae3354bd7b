"""`frozendict`, `sentinel` and lazy imports. Python 3.14 does not collect this file; see tests/conftest.py."""

import builtins
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from casty_trio import Entity
from casty_trio.errors import EncodeError, KeyReusedError, UnsupportedTypeError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.wire.serialization.stored import reloaded, state_codec

frozendict = vars(builtins)["frozendict"]
sentinel = vars(builtins)["sentinel"]

KEEP = sentinel("KEEP")
INHERIT = sentinel("INHERIT")

type Tree = frozendict[str, Tree]


@dataclass(frozen=True)
class Point:
    x: int


def holder(annotation: Any) -> Any:
    return make_dataclass("Holder", [("field", annotation)])


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (frozendict[UUID, Point], frozendict({UUID(int=1): Point(1)})),
        (frozendict[Point, int], frozendict({Point(1): 1})),
        (frozendict[str, int] | dict[str, int], frozendict(a=1)),
        (set[frozendict[str, int]], {frozendict(a=1)}),
        (Tree, frozendict(a=frozendict())),
        (Any, frozendict(a=(1,))),
        (KEEP, KEEP),
        (str | KEEP | INHERIT | None, INHERIT),
        (str | KEEP, "sentinel:KEEP"),
        (list[KEEP | None], [KEEP, None]),
    ],
)
def test_value_is_loaded_as_it_was_stored(annotation: Any, value: object) -> None:
    loaded = reloaded(holder(annotation)(value)).field
    assert (loaded, type(loaded)) == (value, type(value))


def test_frozendict_in_a_mapping_arrives_as_a_dict() -> None:
    assert type(reloaded(holder(Mapping[str, Any])(frozendict(a=1))).field) is dict


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str | KEEP, INHERIT),
        (KEEP, sentinel("KEEP")),
        (Any, KEEP),
        (frozendict[str, dict[str, int]], frozendict(a=Counter())),
    ],
)
def test_value_that_would_come_back_changed_is_refused(annotation: Any, value: object) -> None:
    with pytest.raises((EncodeError, UnsupportedTypeError)):
        reloaded(holder(annotation)(value))


def test_union_of_two_sentinels_with_one_name_is_refused() -> None:
    with pytest.raises(UnsupportedTypeError, match="rename one"):
        state_codec(holder(KEEP | sentinel("KEEP")))


@pytest.mark.anyio
@long_on_asyncio
async def test_idempotency_key_compares_frozendicts_and_sentinels_by_value() -> None:
    class Profile(Entity[int]):
        async def update(self, colors: frozendict[str, int], language: KEEP | INHERIT) -> int:
            self.state += 1
            return self.state

    async with TestSystem() as system:
        system.serve(Profile)
        profile = system.entity(Profile, "ann", idempotency_key="1")
        assert await profile.update(frozendict(a=1, b=2), KEEP) == await profile.update(frozendict(b=2, a=1), KEEP)
        with pytest.raises(KeyReusedError):
            await profile.update(frozendict(a=1, b=2), INHERIT)


COUPONS = """
from dataclasses import dataclass
from casty_trio import message

@message({name!r})
@dataclass
class Coupon:
    code: str
"""

SHOP = """
import sys
from typing import Any
import anyio
from casty_trio import ClusteredActorSystem, Entity
{lazy_import}
lazy from training import Model

class Cart(Entity[dict[str, Any]]):
    async def redeem(self) -> None:
        self.state["coupon"] = {cls}("SPRING")

    async def count(self) -> int:
        return len(self.state)

async def main():
    async with ClusteredActorSystem("shop", store="shop.db") as system:
        system.serve(Cart)
        print(await getattr(system.entity(Cart, "ann"), sys.argv[1])(), "training" in sys.modules)

anyio.run(main)
"""


@pytest.mark.parametrize(
    ("name", "lazy_import", "cls"),
    [
        ("voucher", "lazy import offers", "offers.Coupon"),
        pytest.param("shop.Coupon", "lazy from offers.all import Coupon", "Coupon", marks=pytest.mark.long),
        pytest.param("offers.coupons:Coupon", "lazy from offers.all import Coupon", "Coupon", marks=pytest.mark.long),
    ],
)
def test_state_imports_only_its_own_lazy_class_after_a_restart(
    name: str, lazy_import: str, cls: str, tmp_path: Path
) -> None:
    (tmp_path / "offers").mkdir()
    (tmp_path / "offers/__init__.py").write_text(COUPONS.format(name=name) if cls != "Coupon" else "")
    (tmp_path / "offers/coupons.py").write_text(COUPONS.format(name=name))
    (tmp_path / "offers/all.py").write_text("from offers.coupons import Coupon")
    (tmp_path / "training.py").write_text("class Model: ...")
    (tmp_path / "shop.py").write_text(SHOP.format(lazy_import=lazy_import, cls=cls))

    outputs = [
        subprocess.check_output([sys.executable, "shop.py", method], cwd=tmp_path, text=True)
        for method in ("redeem", "count")
    ]
    assert outputs == ["None False\n", "1 False\n"]
