"""The rules for actors that the cluster places: they finish their open work before they stop or move.

Start with `hosted_actor`.
"""
