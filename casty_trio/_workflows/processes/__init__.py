"""Runs the steps with ``process=True`` in child processes (F17).

Read `pool.py` first, which runs in the node. `child.py` and `stand_ins.py` run in the child, and `pickling.py` in both.
"""
