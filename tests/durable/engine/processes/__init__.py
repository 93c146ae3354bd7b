"""Durable entities on real processes, which are killed and started again while clients change the entities.

`child` is a node in a separate process, `deposits` and `transfers` contain the entities, and `clients` changes them and
checks that no confirmed change is lost. `python -m tests.durable.engine.processes` does this for some minutes.
"""
