"""One run of a workflow or job, while this node owns it.

Start with `hosted_run`, whose task repeats the same steps: `inputs` fills a `transaction`, `phase_transitions` completes it,
and the worker commits it.
"""
