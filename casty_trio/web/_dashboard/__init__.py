"""The pages of the dashboard, which show the records of the inspector.

Start with `routes`, then `pages`.
"""
