"""The same jobs on casty_trio and on other job queues. The producer and each worker are processes of their own.

Each module ``with_*`` has a function ``open_producer``, and is the program of a worker. Its docstring names its tuning.
"""
