"""Finds the addresses of nodes in lists, DNS, Kubernetes, AWS and Azure.

Start with `lookups`.
"""
