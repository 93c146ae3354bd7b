"""Lets the shards of simulated nodes move in turn (S16), although these nodes have only a few entities."""

from contextlib import AbstractContextManager, nullcontext
from unittest.mock import patch

from casty_trio._cluster.sharding import move_queue


def turns_in_odd_seeds(seed: int) -> AbstractContextManager[object]:
    """For an odd seed, each node moves one shard with entities at a time during the block."""
    return patch.object(move_queue, "MAX_MOVING", 1) if seed % 2 else nullcontext()
