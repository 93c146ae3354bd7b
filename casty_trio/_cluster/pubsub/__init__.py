"""Topics: delivers published messages to the actors, tasks and clients that subscribe to them.

Start with `topics` for actors, and with `followed_topics` for tasks and clients.
"""
