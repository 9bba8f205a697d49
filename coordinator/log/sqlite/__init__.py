"""A decision log in one SQLite file."""

from __future__ import annotations

from .log import SQLiteLog
from .writer import Statistics

__all__ = ["SQLiteLog", "Statistics"]
