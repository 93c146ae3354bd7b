"""Clients, which use a cluster without being members.

Start with `client`. `streams` chooses the connection for a message.
"""
