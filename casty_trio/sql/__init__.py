"""Works in the transactions of your own database, with SQLAlchemy, Django, psycopg, asyncpg or sqlite3."""
