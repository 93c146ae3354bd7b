"""Traces for OpenTelemetry, which is imported only if the program uses it.

Start with `spans`.
"""
