"""The results database, called the store. It holds runs and their metrics in SQLite or PostgreSQL."""
