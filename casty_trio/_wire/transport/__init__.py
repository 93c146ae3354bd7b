"""One connection between two processes: frames, the handshake and the write queue.

Start with `link`, then `session`.
"""
