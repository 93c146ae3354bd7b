"""Durable actors, whose state, sends and replies are committed to a store together.

Start with `deduplicating_handler`. From there, a call passes `transactions`, `durable_actor` and `committer`. `service`
starts the actors, and `recovery` loads their states. ``docs/develop/layers/durable.md`` shows the way.
"""
