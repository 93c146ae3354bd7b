"""Interfaces and values that lower layers name and higher layers implement. There is no I/O here.

Start with `context`.
"""
