"""The private event loop on which ``run`` executes.

Start with `workflow_loop`.
"""
