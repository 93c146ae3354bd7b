"""The commands that work on a store directly. `_cli.state` has the group ``state``.

Start with `state_messages`.
"""
