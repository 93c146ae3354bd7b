"""Runs the steps of workflows, within their limits and rates.

Start with `decorator`, then `attempts`.
"""
