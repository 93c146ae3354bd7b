"""Tests of casty_trio, in the same folders as the package.

Docstrings start with the guarantee that a test checks. ``docs/reference/semantics/`` has L5, S2 and the like, and
``docs/develop/fault-runs.md`` those that start with I.
"""
