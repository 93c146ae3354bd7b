"""The event stream, the receptionist and the topics of one system.

Start with `event_stream`. For messages by service key, read `service_ref`, and then `instance_choice` and `service_backlog`.
"""
