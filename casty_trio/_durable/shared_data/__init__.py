"""Shared data: flags, counters, registers, sets and maps (CRDTs) of which each node has a copy. Start with `service`."""
