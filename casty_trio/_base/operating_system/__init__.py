"""The details of forks and sockets that `RealEnv` and the connections need.

Start with `sockets`.
"""
