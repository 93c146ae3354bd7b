"""Decides which nodes are members: joining, gossip, failure detection and downing.

Start with `service`, which drives the state machines. `membership_view` has the value on which nodes agree.
"""
