"""The PostgreSQL participant. Requires `syncpoint[postgres]`."""

from __future__ import annotations

from syncpoint.participants.postgres import DatabaseUnavailable, PostgreSQL

__all__ = ["DatabaseUnavailable", "PostgreSQL"]
