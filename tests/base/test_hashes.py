"""The Pythons of Red Hat and Chainguard refuse BLAKE2 in FIPS mode, unless the caller says that it protects nothing."""

import hashlib
import subprocess
import sys

from casty_trio._base.hashes import blake2b

IN_FIPS_MODE = """
import asyncio, functools, hashlib

def refusing(real, *data, usedforsecurity=True, **options):
    if usedforsecurity:
        raise ValueError("not available in FIPS mode")
    return real(*data, **options)

for name in ("blake2b", "blake2s", "md5"):
    setattr(hashlib, name, functools.partial(refusing, getattr(hashlib, name)))

from casty_trio import ClusteredActorSystem, Entity

class Cart(Entity[int]):
    async def add(self, price: int) -> int:
        self.state += price
        return self.state

async def main():
    async with ClusteredActorSystem("shop", store="shop.db") as system:
        system.serve(Cart)
        print(await system.entity(Cart, "ann").add(42))

asyncio.run(main())
"""


def test_entity_works_in_fips_mode(tmp_path):
    (tmp_path / "shop.py").write_text(IN_FIPS_MODE, encoding="utf-8")
    result = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert result.stdout == "42\n", result.stderr


def test_digest_is_that_of_the_standard_library():
    """Stores have such digests, and nodes of other releases compare them."""
    assert blake2b(b"cart/ann", digest_size=8).digest() == hashlib.blake2b(b"cart/ann", digest_size=8).digest()
