"""The test bench: it injects the faults of a plan into a simulated cluster, and checks invariants meanwhile.

Read `runner.py` first. The clusters and invariants that use the bench are in tests/sim.
"""
