"""The services of one system: the receptionist that lists their instances, and the messages that are sent by key.

Start with `local_receptionist`. For messages by key, read `service_ref`, and then `instance_choice` and `service_backlog`.
"""
