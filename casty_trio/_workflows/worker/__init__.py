"""The side of the node: it takes runs from the store, continues them, and gives them back.

Start with `worker`, which has the one loop that calls the store. Each run is a `hosted_run`, whose task repeats the same
steps: `inputs` fills a `transaction`, `phase_transitions` completes it, and the worker commits it.
"""
