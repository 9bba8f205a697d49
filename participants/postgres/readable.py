"""Keep a session's objects readable after its transaction has ended.

A commit normally expires them, and the next attribute access queries the database. That fails
outside `await` or on a closed session, so the caller of a function that committed would get an
error. Frameworks that serialize only loaded attributes would send an empty response.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Column, Connection, event, inspect, select, tuple_
from sqlalchemy.orm import ColumnProperty, InstanceState, Mapper, Session
from sqlalchemy.orm.attributes import set_committed_value

ROWS_AT_ONCE = 1000


def load_what_the_server_has_set(session: Session, connection: Connection) -> None:
    """Load attributes that a flush has expired, such as those with `onupdate=func.now()`."""
    by_mapper: dict[Mapper[Any], list[InstanceState[Any]]] = {}
    for state in _states(session):
        if state.expired_attributes and not state.expired:
            by_mapper.setdefault(state.mapper, []).append(state)
    for mapper, states in by_mapper.items():
        for start in range(0, len(states), ROWS_AT_ONCE):
            _load(mapper, states[start : start + ROWS_AT_ONCE], connection)


def _load(mapper: Mapper[Any], states: list[InstanceState[Any]], connection: Connection) -> None:
    names = set().union(*(state.expired_attributes for state in states))
    columns = {
        attribute.key: attribute.columns[0]
        for attribute in mapper.column_attrs
        if attribute.key in names and isinstance(attribute, ColumnProperty) and _is_plain(attribute)
    }
    if not columns:
        return
    key = mapper.primary_key
    query = select(*key, *columns.values()).select_from(mapper.persist_selectable)
    query = query.where(tuple_(*key).in_([state.identity for state in states]))
    rows = {tuple(row[: len(key)]): row[len(key) :] for row in connection.execute(query)}
    for state in states:
        for name, value in zip(columns, rows.get(tuple(state.identity or ()), ()), strict=False):
            if name in state.expired_attributes:
                set_committed_value(state.obj(), name, value)


def _is_plain(attribute: ColumnProperty[Any]) -> bool:
    return isinstance(attribute.columns[0], Column)


def is_read_without_asking(session: Session) -> bool:
    """Return True if the session has SQLModel objects, whose serializer never lazy-loads."""
    return any(
        hasattr(instance, "__pydantic_serializer__") for instance in session.identity_map.values()
    )


def commit_readable(session: Session) -> None:
    """Commit, and defer the expiry of objects until the session is next used."""
    expires = session.expire_on_commit
    session.expire_on_commit = False
    try:
        Session.commit(session)
    finally:
        session.expire_on_commit = expires
    if expires:
        if session not in _kept:
            event.listen(session, "after_begin", read_anew)
        _kept[session] = list(_states(session))
        vars(session)["get"] = partial(_get, session)


def read_anew(session: Session, *_: object) -> None:
    """Expire the objects that the last commit left loaded, since they may be stale."""
    deferred = _kept.get(session)
    if not deferred:
        return
    vars(session).pop("get", None)
    _kept[session] = []
    for state in deferred:
        if state.session is session and not state.modified:
            session.expire(state.obj())


def _get(session: Session, *args: Any, **options: Any) -> Any:
    """Replace `Session.get`, which fires no `after_begin` for an object that it has cached."""
    read_anew(session)
    return session.get(*args, **options)


_kept: WeakKeyDictionary[Session, list[InstanceState[Any]]] = WeakKeyDictionary()
"""The objects that a commit would have expired."""


def _states(session: Session) -> Iterator[InstanceState[Any]]:
    return (inspect(instance) for instance in session.identity_map.values())
