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
    OwnSettings,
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
    values: dict[str, dict[str, list[Savepoint]]] = field(default_factory=dict)
    """Each setting's values, with the savepoints whose rollback cancels the program's choice.

    The listener's value comes first, and has none. A failed SET has no value.
    """

    def add(self, name: str, value: str, savepoints: list[Savepoint]) -> None:
        if not self.is_chosen(name, value):
            self.values[name][value] = savepoints if self.values[name] else []

    def is_chosen(self, name: str, value: str | None) -> bool:
        values = self.values[name]
        return value in values and not any(each.is_rolled_back for each in values[value])


class ListenerSettings:
    """Follows the statements of an enlisted `Connection` to PostgreSQL after any savepoint."""

    def __init__(self, connection: Connection, shared: SharedConnection) -> None:
        self._connection = connection
        self._shared = shared
        self._selections: dict[SessionTransaction | None, _Selection] = {}
        """By the transaction of the session. None is the key of the connection itself."""
        self._changing: set[str] = set()

    def before_statement(self, statement: str, parameters: Any, own: OwnSettings | None) -> None:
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
                    self._check(selection, {} if own is None else own.values)

    def after_statement(self) -> None:
        """Record the new values, also if the program has replaced those of the listeners."""
        for selection in self._selections.values() if self._changing else ():
            if names := sorted(self._changing & selection.values.keys()):
                for name, value in read_settings(self._connection, names).items():
                    selection.add(name, value, self._shared.list_savepoints())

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
            selection.values |= {name: {} for name in self._changing}

    def _check(self, selection: _Selection, restored: dict[str, str]) -> None:
        """`restored` has the values that `"strict"` keeps through other connections' rollbacks."""
        current = read_settings(self._connection, list(selection.values))
        for name, value in restored.items():
            if value in selection.values.get(name, ()):
                selection.add(name, value, self._shared.list_savepoints())
        undone = [
            name
            for name, values in selection.values.items()
            if values and not selection.is_chosen(name, current.get(name))
        ]
        if not undone:
            selection.savepoints = self._shared.list_savepoints()
            return
        message = (
            f"a `begin` or `after_begin` listener set {', '.join(undone)} inside a savepoint on "
            f"{self._shared.database.participant.name}, whose rollback has undone that: call "
            "session.connection() or Connection.begin() before the savepoint, so that the listener "
            "runs outside it"
        )
        self._shared.transaction.doom(TransactionAborted(message))
        raise TransactionError(message)
