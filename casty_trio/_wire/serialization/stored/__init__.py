"""Encodes values for the store, where other releases of the program read them.

Start with `state_codec`.
"""
