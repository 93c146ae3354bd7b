"""Refs and addresses of actors, and the envelopes in which messages travel.

Start with `ref`.
"""
