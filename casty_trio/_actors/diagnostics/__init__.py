"""Finds and reports slow handlers, a blocked event loop and recent failures.

Start with `slow_handlers`, then `watchdog`.
"""
