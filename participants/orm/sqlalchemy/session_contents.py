"""List what a session holds: its unflushed objects and its binds."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

from . import sqlalchemy_compat


def list_changed(session: Session) -> tuple[Any, ...]:
    """Return the objects that a flush would insert, delete or update."""
    return (*session.new, *session.deleted, *filter(session.is_modified, session.dirty))


def list_binds(session: Session) -> Iterator[Engine | Connection]:
    """Yield the connections and engines that a session is known to use, the likeliest first."""
    yield from sqlalchemy_compat.list_session_connections(session)
    for mapper in (sqlalchemy_compat.find_last_added_mapper(session), None):
        with suppress(Exception):  # a session with several engines may need more to choose one
            yield session.get_bind(mapper)
    yield from sqlalchemy_compat.list_model_binds(session)
    yield from sqlalchemy_compat.list_shards(session)
