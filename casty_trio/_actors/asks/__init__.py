"""Requests with a reply: reply slots, timeouts, retries and the detection of deadlocks.

Start with `reply_slot`, then `ask`.
"""
