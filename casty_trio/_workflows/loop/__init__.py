"""The private event loop on which ``run`` executes.

Start with `workflow_loop`. `cancellation` stands on it, and `saga` on both.
"""
