"""The store in PostgreSQL.

Start with `store`. `connection` has the rules for statements and poolers.
"""
