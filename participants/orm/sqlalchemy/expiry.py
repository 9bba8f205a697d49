"""Keep a session's objects readable after its transaction has ended.

A commit normally expires them, and the next attribute access queries the database. That fails
outside `await` or on a closed session, so the caller of a function that committed would get an
error. Frameworks that serialize only loaded attributes would send an empty response.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from sqlalchemy import Column, Connection, event, inspect, select, tuple_
from sqlalchemy.orm import ColumnProperty, InstanceState, Mapper, Session
from sqlalchemy.orm.attributes import set_committed_value

from .sqlalchemy_compat import is_flushing, replace_get, replace_lookup, restore_get
from .state import SessionState

LOAD_BATCH_SIZE = 1000
_NO_LAZY_LOAD = ("raise", "raise_on_sql", "noload", None)

kept: WeakSet[InstanceState[Any]] = WeakSet()
"""The objects that have values from before a commit that would normally have expired them."""


def load_columns(
    session: Session, find_connection: Callable[[Mapper[Any], object], Connection | None]
) -> None:
    """Load attributes that a flush has expired, such as those with `onupdate=func.now()`.

    `find_connection` takes a mapper and a shard.
    """
    groups: dict[tuple[Mapper[Any], object], list[InstanceState[Any]]] = {}
    for state in session.identity_map.all_states():
        if state.expired_attributes and not state.expired:
            groups.setdefault((state.mapper, state.identity_token), []).append(state)
    for (mapper, shard), states in groups.items():
        if (connection := find_connection(mapper, shard)) is not None:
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
        and isinstance(attribute.columns[0], Column)
    }
    if not columns:
        return
    key = mapper.primary_key
    query = select(*key, *columns.values()).select_from(mapper.persist_selectable)
    query = query.where(tuple_(*key).in_([state.identity for state in states]))
    rows = {tuple(row[: len(key)]): row[len(key) :] for row in connection.execute(query)}
    for state in states:
        if (instance := state.obj()) is None:  # garbage collected during the query
            continue
        for name, value in zip(columns, rows.get(tuple(state.identity or ()), ()), strict=False):
            if name in state.expired_attributes:
                set_committed_value(instance, name, value)


def is_pydantic(instance: object) -> bool:
    """Return True for a SQLModel object, whose serializer never lazy-loads."""
    return hasattr(instance, "__pydantic_serializer__")


def has_pydantic_objects(session: Session) -> bool:
    return any(map(is_pydantic, session.identity_map.values()))


def copy_loaded(state: InstanceState[Any]) -> dict[str, Any]:
    """Return the loaded columns of an object that are unchanged, and its loaded relationships."""
    current = state.dict
    mapper = state.mapper
    loaded = state.unmodified_intersection(current)
    values = {name: current[name] for name in loaded.intersection(mapper.column_attrs.keys())}
    for relationship in mapper.relationships:
        name = relationship.key
        if name in loaded:
            value = current[name]
            if relationship.uselist:
                value = list(value.values() if isinstance(value, Mapping) else value)
            values[name] = value
        elif name in current and relationship.uselist:
            values[name] = list(state.attrs[name].history.non_added())
    return values


def skip_unchanged(session: Session) -> None:
    """Keep a flush from firing listeners for dirty objects whose values are all unchanged."""
    if not (dirty := session.dirty):
        return
    states: set[InstanceState[Any]] = set(map(inspect, dirty))
    for state in list(states):  # expiry cascades
        related = state.mapper.cascade_iterator("refresh-expire", state)
        states.update(each for _, _, each, _ in related)
    loaded = {state: copy_loaded(state) for state in states}
    for instance in dirty:
        session.expire(instance)
    for state, values in loaded.items():
        restore_values(state, values)


def restore_values(state: InstanceState[Any], values: Mapping[str, Any]) -> None:
    """Give each attribute that is unloaded its earlier value."""
    instance = state.obj()
    for name, value in values.items():
        if instance is not None and name not in state.dict:
            set_committed_value(instance, name, value)
            kept.add(state)


def loads_on_access(state: InstanceState[Any], name: str) -> bool:
    """Return False for an attribute that only a query's options load, as with `lazy="raise"`."""
    attribute = state.mapper.attrs[name]
    is_lazy = getattr(attribute, "lazy", "select") not in _NO_LAZY_LOAD
    return is_lazy and not getattr(attribute, "raiseload", False)


@contextmanager
def refresh_kept(session: Session) -> Iterator[None]:
    """Let a query in the block overwrite the `kept` values of the objects that it finds.

    They are hidden when SQLAlchemy looks the object up, and return unless the query has loaded
    others. `populate_existing` would also discard changes and unload relationships.
    """
    get = session.identity_map.get
    hidden: dict[InstanceState[Any], dict[str, Any]] = {}

    def get_expired(key: Any, default: Any = None) -> Any:
        instance = get(key, default)
        if instance is not default and not is_flushing(session):
            state = inspect(instance)
            checks_version = state.modified and state.mapper.version_id_col is not None
            if state in kept and not checks_version:
                kept.remove(state)
                names = state.unmodified_intersection(state.dict)
                hidden[state] = {name: state.dict.pop(name) for name in names}
                state.expired_attributes.update(names)
                state.expired = True
        return instance

    try:
        with replace_lookup(session, get_expired):
            yield
    finally:
        for state, values in hidden.items():
            for name in values.keys() - state.dict.keys():
                state.dict[name] = values[name]
                kept.add(state)
            state.expired_attributes.difference_update(values)
            state.expired = False


def commit_without_expiry(session: Session) -> None:
    """Commit, and defer the expiry of objects until the session is next used."""
    expires = session.expire_on_commit
    session.expire_on_commit = False
    try:
        Session.commit(session)
    finally:
        session.expire_on_commit = expires
    if session.expire_on_commit and session.identity_map:
        defer_expiry(session, session.identity_map.all_states())


def defer_expiry(session: Session, states: list[InstanceState[Any]]) -> None:
    """Expire the objects when the session is next used."""
    if SessionState.of(session).deferred_expiry is None:
        event.listen(session, "after_begin", expire_deferred)
    SessionState.of(session).deferred_expiry = states
    replace_get(session, _expire_and_get)


def expire_deferred(session: Session, *_: object) -> None:
    """Expire the objects that the last commit left loaded, since they may be stale."""
    deferred = SessionState.of(session).deferred_expiry
    restore_get(session, _expire_and_get)
    if not deferred:
        return
    SessionState.of(session).deferred_expiry = []
    expire_unmodified(session, deferred)


def expire_unmodified(session: Session, states: list[InstanceState[Any]] | None = None) -> None:
    """Expire those of the given objects, or of all, that have no unflushed changes."""
    for state in states or session.identity_map.all_states():
        instance = state.obj()
        if instance is not None and state.session is session and not state.modified:
            session.expire(instance)


def _expire_and_get(session: Session, *args: Any, **options: Any) -> Any:
    """Replace `Session.get`, which fires no `after_begin` for an object that it has cached."""
    expire_deferred(session)
    return session.get(*args, **options)
