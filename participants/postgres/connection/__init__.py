"""Connections to a PostgreSQL server: creation, I/O, pooling and session reset."""
