"""The event stream and the receptionist of one system.

Start with `event_stream`.
"""
