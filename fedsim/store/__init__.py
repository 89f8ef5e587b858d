"""The store: a database of runs and their metrics, in SQLite or PostgreSQL."""
