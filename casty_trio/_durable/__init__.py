"""State that survives a crash: durable actors, entities with methods, and shared data.

Start with `engine.deduplicating_handler`.
"""
