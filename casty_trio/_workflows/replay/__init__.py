"""Applies a journal to ``run``, and matches the requested operations with the stored ones.

Start with `execution`.
"""
