"""Reject a statement whose tenant a listener had selected in a savepoint that has rolled back.

A session runs its `after_begin` listeners, and a connection its `begin` listeners, at the first
use. That may be in a savepoint which they outlast. Running the listeners again would repeat their
other effects, and restoring the values could overwrite a later choice.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import SessionTransaction

from syncpoint.adapter import TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.savepoints import Savepoint

from ...sql_scanner import scan
from . import sqlalchemy_compat
from .local_settings import (
    find_tenant_settings,
    may_change_settings,
    only_changes_settings,
    read_settings,
)
from .shared_connection import SharedConnection
from .state import ORMConnectionState


@dataclass
class _Selection:
    """The settings that the listeners of one session or connection have made."""

    savepoints: list[Savepoint]
    """Those whose rollback undoes the settings."""
    values: dict[str, set[str]] = field(default_factory=dict)
    """The values of the listeners and of the program's later statements. A failed SET has none."""


class ListenerSettings:
    """Follows the statements of an enlisted `Connection` to PostgreSQL after any savepoint."""

    def __init__(self, connection: Connection, shared: SharedConnection) -> None:
        self._connection = connection
        self._shared = shared
        self._selections: dict[SessionTransaction | None, _Selection] = {}
        """By the transaction of the session. None is the key of the connection itself."""
        self._changing: set[str] = set()

    def before_statement(self, statement: str, parameters: Any) -> None:
        """Raise and abort if the statement would run without the settings of the listeners."""
        summary = scan(statement, "postgresql")
        self._changing = set()
        if may_change_settings(summary):
            self._changing = find_tenant_settings(statement, parameters)
            self._note_listener()
        if self._selections and not only_changes_settings(summary):
            for root, selection in list(self._selections.items()):
                if root is not None and sqlalchemy_compat.has_ended(root):
                    del self._selections[root]
                elif any(each.is_rolled_back for each in selection.savepoints):
                    self._check(selection)

    def after_statement(self) -> None:
        """Record the new values, also if the program has replaced those of the listeners."""
        for selection in self._selections.values() if self._changing else ():
            if names := sorted(self._changing & selection.values.keys()):
                for name, value in read_settings(self._connection, names).items():
                    selection.values[name].add(value)

    def _note_listener(self) -> None:
        root = None
        if self._connection.in_transaction():
            reference = ORMConnectionState.of(self._connection).last_session
            session = None if reference is None else reference()
            root = None if session is None else session.get_transaction()
            if root is None or not sqlalchemy_compat.is_beginning(root):
                return
        if self._changing and (savepoints := self._shared.list_savepoints()):
            selection = self._selections.setdefault(root, _Selection(savepoints))
            selection.savepoints = savepoints
            selection.values |= {name: set() for name in self._changing}

    def _check(self, selection: _Selection) -> None:
        current = read_settings(self._connection, list(selection.values))
        undone = [
            name
            for name, values in selection.values.items()
            if values and current.get(name) not in values
        ]
        if not undone:
            selection.savepoints = self._shared.list_savepoints()
            return
        message = (
            f"a `begin` or `after_begin` listener set {', '.join(undone)} inside a savepoint on "
            f"{self._shared.database.participant.name}, whose rollback has undone that: call "
            "session.connection() or Connection.begin() before the savepoint, so that the listener "
            "runs outside it, or close the session inside the savepoint"
        )
        self._shared.transaction.doom(TransactionAborted(message))
        raise TransactionError(message)
