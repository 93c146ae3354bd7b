"""Checks the rows and the differences in docs/reference/coming-from-pykka-tractor-or-ray.md on both sides.

`pykka_side.py` runs pykka, and `test_from_pykka.py` runs casty_trio, with the same names of tests. tractor and Ray have such
a pair, too. The usual tests include only our side. `nox -s peer_checks` runs the other, each peer in its own environment.
"""
