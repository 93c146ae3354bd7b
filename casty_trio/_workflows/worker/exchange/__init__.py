"""The parts of the worker's loop, which all runs of a node share.

Start with `exchange_timer`, which decides when the store is called. `commit_queue` and `take_planner` fill that call, and
`run_table` holds the taken runs. `ownership_guard`, `lost_contact` and `stopping` decide when the node gives them up.
"""
