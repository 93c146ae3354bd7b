"""Shuts a system down in phases, and logs the actors that delay it.

Start with `phases`.
"""
