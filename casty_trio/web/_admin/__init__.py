"""The admin app: probes, metrics, and the JSON API behind a login.

Start with `app`, then `guard`.
"""
