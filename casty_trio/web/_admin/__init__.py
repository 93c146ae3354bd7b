"""The parts of the admin app: probes, metrics, and the JSON API behind a login.

Start with `web._admin_app`, which puts them together with the dashboard. Then read `guard`.
"""
