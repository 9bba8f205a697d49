"""The PostgreSQL participant. The `embedded` submodule runs a server for tests and demos."""

from __future__ import annotations

from syncpoint.coordinator.extras import requires_extra

with requires_extra("postgres"):
    from .participant import PostgreSQL
    from .twophase.responses import DatabaseUnavailable

__all__ = ["DatabaseUnavailable", "PostgreSQL"]
