"""The event stream, the receptionist and the topics of one system.

Start with `event_stream`.
"""
