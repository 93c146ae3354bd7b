"""The jobs and workflows of a client.

Start with `runs`, which chooses between the store and the contact.
"""
