"""The connections of a node to other nodes and to clients, with remote refs and watches.

Start with `node`, then `peer` and `connection`.
"""
