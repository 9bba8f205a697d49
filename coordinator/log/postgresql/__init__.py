"""Decision log in a PostgreSQL database, shared by processes on many machines."""

from __future__ import annotations

from .log import PostgreSQLLog

__all__ = ["PostgreSQLLog"]
