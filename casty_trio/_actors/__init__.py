"""Runs the actors of one process: their tasks, mailboxes, asks and supervision.

Start with `cell`, which runs one actor. `runtime` connects the parts of a system, and `system` has `ActorSystem`.
"""
