"""Finds and reports a blocked event loop and recent failures.

Start with `watchdog`.
"""
