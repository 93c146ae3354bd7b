"""A long run of three nodes on PostgreSQL with rolling deploys. Totals must be exact, and nothing may keep growing.

`node` is the program, `load` its client, and `growth` judges the samples. Read `__main__` first.
"""
