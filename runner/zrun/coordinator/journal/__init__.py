"""The journal of events, in SQLite or PostgreSQL."""
