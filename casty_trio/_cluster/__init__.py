"""Connects nodes, agrees on the members, and decides where actors run.

Start with `membership.service`, then `sharding.service`.
"""
