"""Tests with clusters of real processes on loopback: they are formed in many ways, killed, stopped, cut in two and healed.

`processes` starts nodes and collects their reports. `steps` applies a fault and checks the result.
`python -m tests.cluster.membership.chaos` runs random steps for a given time, and summarises them.
"""
