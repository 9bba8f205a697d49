"""Detect unflushed changes in sessions that were not enlisted in the active transaction.

A framework's dependency may flush and commit them separately after the function returns. So a
session that begins or receives an object during a transaction is checked before the commit.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ReferenceType, WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, object_mapper

from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.runtime.places import place_outside
from syncpoint.coordinator.transaction.besides import beside, tell
from syncpoint.coordinator.transaction.context import running
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.participants.postgres.outsiders import PACKAGES, Outsiders, has_joined

_looked_at: WeakKeyDictionary[Session, ReferenceType[GlobalTransaction]] = WeakKeyDictionary()
"""The transaction in which each session's pre-commit check is scheduled."""
_lock = threading.Lock()


class EngineWatcher:
    """Detector of unenlisted work on a participant's engine and on the sessions bound to it.

    The listeners on `Session` are added once and never removed: SQLAlchemy raises `RuntimeError` in
    any session, of any thread, whose listeners change while their event runs.
    """

    def __init__(self, engine: Engine) -> None:
        self._outsiders = Outsiders.of(engine)
        _add_listeners()

    def watch(self, participant: Participant) -> None:
        """Start detection for a participant that has opened."""
        self._outsiders.watch(participant)

    def leave(self, participant: Participant) -> None:
        """Stop detection for a participant that is closing."""
        self._outsiders.leave(participant)


def _add_listeners() -> None:
    with _lock:
        if not event.contains(Session, "after_begin", _begun):
            event.listen(Session, "after_begin", _begun)
            event.listen(Session, "after_attach", _given)


def _begun(session: Session, _: Any, connection: Connection) -> None:
    if running() is not None:
        _look_at_the_end(session, connection)


def _given(session: Session, instance: object) -> None:
    if running() is not None:
        bind = None
        with suppress(Exception):  # no bind yet, or a mapper is not enough to choose one
            bind = session.get_bind(object_mapper(instance))
        if bind is not None:
            _look_at_the_end(session, bind)


def _look_at_the_end(session: Session, bind: Engine | Connection) -> None:
    for participant in Outsiders.participants_of(bind.engine):
        transaction = beside(participant)
        if transaction is None:
            continue
        scheduled = _looked_at.get(session)
        if scheduled is not None and scheduled() is transaction:
            continue
        if isinstance(bind, Connection) and has_joined(bind):
            continue
        _looked_at[session] = ref(transaction)
        call_site = place_outside(PACKAGES)
        transaction.before_commit(partial(_look, session, transaction, participant, call_site))


def _look(
    session: Session, transaction: GlobalTransaction, participant: Participant, call_site: str
) -> None:
    if "commit" not in vars(session) and _holds_back(session):  # `commit` is shadowed if enlisted
        tell(transaction, participant, call_site)


def _holds_back(session: Session) -> bool:
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))
