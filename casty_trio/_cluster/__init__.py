"""Connects nodes, agrees on the members, and decides where actors run.

Start with `membership.service`, then `sharding.service`. `memory` moves kept values in a cluster without a database.
"""
