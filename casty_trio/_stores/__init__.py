"""Keeps states, events, messages and members in a database.

Start with `state_store`, the contract. `sql_store` has the queries that SQLite and PostgreSQL share. `runs` has the tables
of the workflows.
"""
