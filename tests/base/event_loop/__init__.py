"""Systems on asyncio, with its own ways to cancel and to start tasks, and with its libraries."""
