"""Loads, saves and expires the `kept` attributes of actors. Read `keeper` first.

A kept value has the row, the claim and the shared commits of an `Entity`, but no reply waits for them. So its type does not
count as durable: callers must not repeat an ask whose change may be in a save already.
"""
