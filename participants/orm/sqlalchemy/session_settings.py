"""The local settings that a session made before a call, such as its tenant.

The code that made them does not run again for a retry, and they end with each transaction of the
server. `SessionSettings` therefore holds them for as long as the session is enlisted, whichever of
its transactions and connections end meanwhile. Between attempts they are in a `RootState`.
`local_settings` keeps them in effect on the branch.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from sqlalchemy import Connection, Dialect
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, SessionTransaction

from ...sql_scanner import scan
from .local_settings import (
    RESTORED,
    apply_settings,
    build_settings,
    can_choose_rows,
    find_tenant_settings,
    list_own_names,
    may_change_settings,
    read_settings,
)
from .scope import guards
from .session_contents import list_binds
from .sqlalchemy_compat import (
    get_ended_block,
    has_begun,
    list_connections,
    list_session_connections,
)
from .state import LocalSettings, ORMConnectionState, RootState


class SessionSettings:
    """The settings of one session in one global transaction.

    Attributes:
        saved: The settings on each engine that has any.
        read: The engines whose settings have been read. Inherited ones may be outdated.
        are_used: True once they have been applied in a global transaction.
        are_lost: True if some could not be read, so that the session must not continue.
    """

    are_used = False
    are_lost = False
    _is_tenant_lost = False
    _final: Mapping[Dialect, LocalSettings] = {}

    def __init__(self, session: Session, inherited: RootState | None) -> None:
        self._session = session
        self.saved: dict[Dialect, LocalSettings] = {}
        self._unapplied: set[Dialect] = set()
        self.read: set[Dialect] = set()
        if inherited is not None and inherited.settings:
            self.saved |= inherited.settings
            self._unapplied.update(self.saved)
            self.are_used = not inherited.is_optional

    @property
    def has_tenant(self) -> bool:
        """True if the session itself has made a setting that can choose rows."""
        names = (name for each in self.saved.values() for name in list_own_names(each))
        return any(map(can_choose_rows, names))

    def save(
        self, connection: Connection, settings: LocalSettings, *, is_used: bool = True
    ) -> None:
        """Remember the result of `hand_over_connection`. `is_used` is False if it does not join."""
        self._unapplied.discard(connection.dialect)
        self.read.add(connection.dialect)
        if not settings:
            self.saved.pop(connection.dialect, None)
            return
        self.saved[connection.dialect] = settings
        self.are_used |= is_used
        # Only a participant's settings can be read, so an engine such as its replica shares them.
        for other in list_session_connections(self._session):
            state = ORMConnectionState.of(other)
            is_unreadable = state.checkpoint is not None and state.participant is None
            if is_unreadable and other.dialect.driver == connection.dialect.driver:
                self.saved[other.dialect] = settings

    def note_unreadable(self, dialect: Dialect, statements: Iterable[str]) -> None:
        """Record that a transaction with these statements ends before its settings were read."""
        for statement in () if dialect in self.read else statements:
            if statement.endswith(RESTORED) and dialect in self.saved:
                continue
            summary = scan(statement, dialect.name)
            if may_change_settings(summary) and "transaction" not in statement.lower().split():
                self.are_lost = True
                self._is_tenant_lost |= "set_config" in summary.calls  # its name may be bound
                self._is_tenant_lost |= bool(find_tenant_settings(statement, None))

    def provide(self, connection: Connection) -> None:
        """Apply the settings to a connection on which the session has just begun."""
        if not (settings := self.saved.get(connection.dialect)):
            return
        self._unapplied.discard(connection.dialect)
        self.are_used = True
        guard: Any = guards.get(connection)
        if guard is None:
            apply_settings(connection, settings)
        else:
            guard.inherit_settings(settings)
            guard.activate_settings()

    def connect(self) -> None:
        """In a retry, apply the settings at a point where the first attempt's connections join."""
        for bind in list(list_binds(self._session)) if self._unapplied else ():
            if bind.dialect in self._unapplied:
                self._unapplied.remove(bind.dialect)
                Session.connection(self._session, {"bind": bind})

    def read_final(self) -> None:
        """Before a commit that the settings outlast, read the values that the function has left."""
        if not self.has_tenant:
            return
        applied = self.saved.keys() - self._unapplied
        final = dict(self._final)
        self._final = final
        for connection in list_session_connections(self._session):
            guard: Any = guards.get(connection)
            if guard is None or connection.dialect not in applied:
                continue  # they are saved when its own transaction ends
            names = list_own_names(self.saved[connection.dialect])
            names |= guard.settings.names if guard.settings else set()
            with suppress(DBAPIError):  # the commit reports a failed transaction
                guard.activate_settings()
                values = read_settings(connection, sorted(names)) if names else {}
                final[connection.dialect] = build_settings(connection.dialect, values)

    def end_with_commit(self) -> None:
        """Keep the settings only if they select a tenant, with any values from `read_final`."""
        self.are_lost = self._is_tenant_lost
        self.saved = {**self.saved, **self._final} if self.has_tenant else {}

    def end_with_final_abort(self) -> None:
        """Forget what only a retry would need."""
        self.are_lost = self._is_tenant_lost
        if not (self.are_used or self.has_tenant):
            self.saved = {}


def find_inherited_settings(session: Session, dialect: Dialect) -> LocalSettings:
    """Return the settings that a session has from an earlier attempt, and may have yet to apply."""
    checkpoint: Any = getattr(guards.get(session), "checkpoint", None)
    root = session.get_transaction()
    saved: dict[Dialect, LocalSettings] | None = None
    if checkpoint is not None:
        saved = checkpoint.settings.saved
    elif root is not None and all(each.dialect is not dialect for each in list_connections(root)):
        saved = RootState.of(root).settings
    elif (block := get_ended_block(session)) is not None:
        saved = RootState.of(block).settings
    return (saved or {}).get(dialect, ())


def apply_inherited(transaction: SessionTransaction, connection: Connection) -> None:
    """Apply the settings of a session's transaction, unless the connection's guard has them."""
    has_own = getattr(guards.get(connection), "settings", None) is not None
    if has_own or not (saved := RootState.of(transaction).settings):
        return
    newer = set() if has_begun(transaction, connection) else _list_changed_names(connection)
    settings = saved.get(connection.dialect, ())
    apply_settings(connection, [each for each in settings if each[1][0] not in newer])


def _list_changed_names(connection: Connection) -> set[str]:
    """Return the tenant settings that the connection's open transaction has changed."""
    history = ORMConnectionState.of(connection).history
    names: set[str] = set()
    for statement, bound_names in (history and history.statements) or ():
        if not statement.endswith(RESTORED):
            names.update(bound_names or find_tenant_settings(statement, None))
    return names
