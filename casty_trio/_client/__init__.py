"""Clients, which use a cluster without being members.

Start with `client`. `connections` introduces the connections, and `connection_router` chooses one for each message.
"""
