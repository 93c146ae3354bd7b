"""Clients, which use a cluster without being members.

Start with `client`. `streams` introduces the connections, and `stream_router` chooses one for each message.
"""
