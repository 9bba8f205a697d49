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
from syncpoint.coordinator.runtime.frames import find_call_site
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.coordinator.transaction.unenlisted import (
    active_transaction_for,
    report_unenlisted_write,
)

from .unenlisted_writes import LIBRARY_PACKAGES, UnenlistedWriteDetector, is_enlisted

_scheduled_checks: WeakKeyDictionary[Session, ReferenceType[GlobalTransaction]] = (
    WeakKeyDictionary()
)
"""The transaction in which each session's pre-commit check is scheduled."""
_lock = threading.Lock()


class EngineWatcher:
    """Detector of unenlisted work on a participant's engine and on the sessions bound to it.

    The listeners on `Session` are added once and never removed: SQLAlchemy raises `RuntimeError` in
    any session, of any thread, whose listeners change while their event runs.
    """

    def __init__(self, engine: Engine) -> None:
        self._write_detector = UnenlistedWriteDetector.for_engine(engine)
        _add_listeners()

    def watch(self, participant: Participant) -> None:
        """Start detection for a participant that has opened."""
        self._write_detector.watch(participant)

    def unwatch(self, participant: Participant) -> None:
        """Stop detection for a participant that is closing."""
        self._write_detector.unwatch(participant)


def _add_listeners() -> None:
    with _lock:
        if not event.contains(Session, "after_begin", _on_begin):
            event.listen(Session, "after_begin", _on_begin)
            event.listen(Session, "after_attach", _on_attach)


def _on_begin(session: Session, _: Any, connection: Connection) -> None:
    if active_transaction() is not None:
        _schedule_check(session, connection)


def _on_attach(session: Session, instance: object) -> None:
    if active_transaction() is not None:
        bind = None
        with suppress(Exception):  # no bind yet, or a mapper is not enough to choose one
            bind = session.get_bind(object_mapper(instance))
        if bind is not None:
            _schedule_check(session, bind)


def _schedule_check(session: Session, bind: Engine | Connection) -> None:
    for participant in UnenlistedWriteDetector.participants_for(bind.engine):
        transaction = active_transaction_for(participant)
        if transaction is None:
            continue
        scheduled = _scheduled_checks.get(session)
        if scheduled is not None and scheduled() is transaction:
            continue
        if isinstance(bind, Connection) and is_enlisted(bind):
            continue
        _scheduled_checks[session] = ref(transaction)
        call_site = find_call_site(LIBRARY_PACKAGES)
        transaction.before_commit(
            partial(_check_session, session, transaction, participant, call_site)
        )


def _check_session(
    session: Session, transaction: GlobalTransaction, participant: Participant, call_site: str
) -> None:
    if "commit" not in vars(session) and _has_pending_changes(
        session
    ):  # `commit` is shadowed if enlisted
        report_unenlisted_write(transaction, participant, call_site)


def _has_pending_changes(session: Session) -> bool:
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))
