"""Requests with a reply: reply slots, timeouts, retries and the detection of deadlocks.

Start with `ask`. Its base class is in `_actors.reply_slot`, because all refs need it.
"""
