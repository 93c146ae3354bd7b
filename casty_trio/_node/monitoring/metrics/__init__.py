"""Builds the report of a node, and formats it for Prometheus.

Start with `reports`.
"""
