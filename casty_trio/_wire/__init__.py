"""Turns messages into bytes, finds nodes, and carries the bytes over a connection.

Start with `transport.link` and `serialization.codec`.
"""
