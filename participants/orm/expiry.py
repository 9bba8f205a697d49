"""Keep a session's objects readable after its transaction has ended.

A commit normally expires them, and the next attribute access queries the database. That fails
outside `await` or on a closed session, so the caller of a function that committed would get an
error. Frameworks that serialize only loaded attributes would send an empty response.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Column, Connection, event, inspect, select, tuple_
from sqlalchemy.orm import ColumnProperty, InstanceState, Mapper, Session
from sqlalchemy.orm.attributes import set_committed_value

LOAD_BATCH_SIZE = 1000


def load_server_generated(
    session: Session, find_connection: Callable[[Mapper[Any]], Connection | None]
) -> None:
    """Load attributes that a flush has expired, such as those with `onupdate=func.now()`."""
    by_mapper: dict[Mapper[Any], list[InstanceState[Any]]] = {}
    for state in _instance_states(session):
        if state.expired_attributes and not state.expired:
            by_mapper.setdefault(state.mapper, []).append(state)
    for mapper, states in by_mapper.items():
        if (connection := find_connection(mapper)) is not None:
            for start in range(0, len(states), LOAD_BATCH_SIZE):
                _load_batch(mapper, states[start : start + LOAD_BATCH_SIZE], connection)


def _load_batch(
    mapper: Mapper[Any], states: list[InstanceState[Any]], connection: Connection
) -> None:
    names = set().union(*(state.expired_attributes for state in states))
    columns = {
        attribute.key: attribute.columns[0]
        for attribute in mapper.column_attrs
        if attribute.key in names
        and isinstance(attribute, ColumnProperty)
        and _is_table_column(attribute)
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


def _is_table_column(attribute: ColumnProperty[Any]) -> bool:
    return isinstance(attribute.columns[0], Column)


def has_pydantic_objects(session: Session) -> bool:
    """Return True if the session has SQLModel objects, whose serializer never lazy-loads."""
    return any(
        hasattr(instance, "__pydantic_serializer__") for instance in session.identity_map.values()
    )


def commit_without_expiry(session: Session) -> None:
    """Commit, and defer the expiry of objects until the session is next used."""
    expires = session.expire_on_commit
    session.expire_on_commit = False
    try:
        Session.commit(session)
    finally:
        session.expire_on_commit = expires
    if expires:
        defer_expiry(session, list(_instance_states(session)))


def defer_expiry(session: Session, states: list[InstanceState[Any]]) -> None:
    """Expire the objects when the session is next used."""
    if session not in _deferred_expiry:
        event.listen(session, "after_begin", expire_deferred)
    _deferred_expiry[session] = states
    vars(session)["get"] = partial(_expire_and_get, session)


def expire_deferred(session: Session, *_: object) -> None:
    """Expire the objects that the last commit left loaded, since they may be stale."""
    deferred = _deferred_expiry.get(session)
    if deferred is not None:
        vars(session).pop("get", None)
    if not deferred:
        return
    _deferred_expiry[session] = []
    expire_unmodified(session, deferred)


def expire_unmodified(session: Session, states: list[InstanceState[Any]] | None = None) -> None:
    """Expire those of the given objects, or of all, that have no unflushed changes."""
    for state in states or list(_instance_states(session)):
        if state.session is session and not state.modified:
            session.expire(state.obj())


def _expire_and_get(session: Session, *args: Any, **options: Any) -> Any:
    """Replace `Session.get`, which fires no `after_begin` for an object that it has cached."""
    expire_deferred(session)
    return session.get(*args, **options)


_deferred_expiry: WeakKeyDictionary[Session, list[InstanceState[Any]]] = WeakKeyDictionary()
"""The objects that a commit would have expired."""


def _instance_states(session: Session) -> Iterator[InstanceState[Any]]:
    return (inspect(instance) for instance in session.identity_map.values())
