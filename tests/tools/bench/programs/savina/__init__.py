"""Five patterns of messages, on casty_trio, on bare Trio and on pykka.

The ideas are from Imam and Sarkar, "Savina: An Actor Benchmark Suite" (2014). Our sizes are smaller.
"""
