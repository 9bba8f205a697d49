"""The SQLAlchemy and Django integrations, shared by the participants of all SQL databases."""

from __future__ import annotations

import sys
from typing import Any

from syncpoint.adapter import ConfigurationError
from syncpoint.coordinator.transaction.retries import is_retryable

from . import watched_databases

__all__ = [
    "check_flush_option",
    "enlist_django",
    "is_from_package",
    "is_retryable",
    "watch_database",
]


def enlist_django(participant: Any, transaction: Any, given: Any, lock: Any = None) -> bool:
    """Enlist a connection of Django or its driver's connection. Return False for other objects."""
    if "django.db" not in sys.modules:
        return False
    from .django.connections import enlist

    return enlist(participant, transaction, given, lock)


def watch_database(database: watched_databases.WatchedDatabase, engine: Any) -> None:
    """Register a participant's current database and engine, if the program uses SQLAlchemy.

    The participant must keep a reference to `database`.
    """
    if "sqlalchemy" not in sys.modules:
        return
    try:
        from .sqlalchemy.unenlisted import listen
    except ImportError:  # a program that passes only URLs may use SQLAlchemy 1.x
        return
    listen()
    watched_databases.add(database, engine)


def is_from_package(value: object, *packages: str) -> bool:
    """Check the packages of an object's classes, so that no optional package need be imported."""
    return any(base.__module__.partition(".")[0] in packages for base in value.__class__.__mro__)


def check_flush_option(candidate: object, flush_on_commit: bool) -> None:
    """Raise `ConfigurationError` if `flush_on_commit` is set for a driver's own connection."""
    if flush_on_commit and not is_from_package(candidate, "sqlalchemy"):
        raise ConfigurationError(
            "flush_on_commit needs a session or connection of SQLAlchemy, not a "
            f"{type(candidate).__name__}: omit it, and remove the calls of commit()"
        )
