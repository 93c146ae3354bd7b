"""Benchmarks of casty_trio and of other frameworks. `python -m tests.tools.bench` runs them in turns on one machine.

The tables and charts of the documentation are written from figures.json.
The tests check them, but never the speed.
"""
