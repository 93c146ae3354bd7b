"""The side of the node: it takes runs from the store, continues them, and gives them back.

Start with `worker`, which has the one loop that calls the store. `exchange` has the parts of that loop. `run` continues one
run, and imports neither of them.
"""
