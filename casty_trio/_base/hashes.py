"""The hash for placement, indexes and comparisons. Code that protects something uses SHA-256 instead."""

import hashlib
from functools import partial
from typing import Final

blake2b: Final = partial(hashlib.blake2b, usedforsecurity=False)  # noqa: TID251 - the one use
"""A Python in FIPS mode refuses this algorithm without the flag. The results are the same."""
