"""Actors that count by kept timers in real processes: `nox -s faults -- kept`."""
