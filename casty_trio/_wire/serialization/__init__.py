"""Encodes messages and stored values as MessagePack. Only registered types are decoded.

Start with `codec`.
"""
