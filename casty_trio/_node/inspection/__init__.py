"""Replies to the requests of inspectors, from the services of this node, the other members and the store.

Start with `service`.
"""
