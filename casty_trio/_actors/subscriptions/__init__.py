"""The event stream and the topics of one system.

Start with `event_stream`. `actor_entries` and `buffered_iterators` also serve the subscriptions to services.
"""
