"""Collects and encodes the changes of one message, and keeps them until they are stored.

Start with `transaction`, then `outcome` and `pending_commits`.
"""
