"""The lifetime of a store in memory. A test suite may create thousands of them."""

import gc
import weakref

from casty_trio.stores import MemoryStore


def test_store_is_freed_when_nothing_refers_to_it() -> None:
    store = weakref.ref(MemoryStore())
    gc.collect()
    assert store() is None
