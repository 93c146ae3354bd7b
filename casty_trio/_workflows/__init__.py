"""Workflows: entities whose events are their journal.

Start with `workflow`, the base class, then `workflow_entity`. Each method of that entity commits one `transaction`.
`replay` drives ``run`` without I/O, `steps` does the I/O, and `handle` is the side of the caller.
"""
