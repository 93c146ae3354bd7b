"""Tests of entities in real processes: nodes are restarted and killed while another node asks their entities.

`child` is a node in a process of its own. `asking_node` sends asks and measures their times. `steps` contains the
restarts and crashes with their limits. `python -m tests.cluster.sharding.processes` repeats these steps and counts the
results.
"""
