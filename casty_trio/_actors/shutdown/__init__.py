"""Shuts a system down in phases, lets its actors finish their work, and logs the actors that delay it.

Start with `phases`, then read `drain`.
"""
