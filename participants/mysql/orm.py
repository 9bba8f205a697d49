"""The interface for the SQLAlchemy and Django integrations; see `participants.orm.interface`.

Without the PROCESS privilege, the server tells nothing about the writes and locks of an open
transaction. They are inferred from its statements and from the session's counters.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar
from weakref import WeakKeyDictionary

from syncpoint.adapter import ConfigurationError, Transaction, TransactionError

from ..orm.interface import (
    ROLLBACK_FIXTURE_HINT,
    SQLParticipant,
    Statement,
    run_coroutine,
    unwrap_proxy,
)
from ..sql_scanner import split_statements
from .branch import MySQLBranch
from .connection import BlockingMySQLConnection
from .database import LOCATION
from .drivers import execute_on_dbapi
from .errors import DatabaseUnavailable, ServerError
from .statements import find_effect, may_change_session

if TYPE_CHECKING:
    from .participant import OpenBranches

_FIX = "commit or roll back that transaction first, or enlist before its first statement"
_READ_COMMANDS = (  # unlike the handlers' counters, these ignore the temporary table of a GROUP BY
    "SHOW SESSION STATUS WHERE Variable_name REGEXP "
    "'^Com_(commit$|rollback$|xa_start|insert|update|delete|replace|load)'"
)
_READ_DEFINITIONS = (
    "SELECT routine_name, '' FROM information_schema.routines WHERE routine_type = 'FUNCTION' "
    "AND lower(routine_name) IN ({0}) UNION ALL SELECT table_name, view_definition "
    "FROM information_schema.views WHERE lower(table_name) IN ({0})"
)


class MySQLORMDatabase:
    """The `SQLDatabase` of an open participant. Its `ORMBranch` is `MySQLBranch`."""

    dialects: ClassVar[Collection[str]] = ("mysql", "mariadb")
    aborts_on_rollback = True

    def __init__(self, branches: OpenBranches, engine: Any) -> None:
        self.participant: SQLParticipant = branches.participant
        self._branches = branches
        self._database = branches.database
        self._name = branches.database.name
        self.engine = getattr(engine, "sync_engine", engine)
        self._engines: dict[tuple[str, str], Any] = {}
        self._commands: WeakKeyDictionary[Any, set[tuple[str, ...]]] = WeakKeyDictionary()

    def begin(self, transaction: Transaction, connection: Any, lock: Any = None) -> MySQLBranch:
        """Begin the transaction's branch on an idle connection, or return the one that it has."""
        driver = getattr(connection, "driver_connection", connection)
        if isinstance(driver, _BorrowedMySQLConnection):
            return driver.branch
        branch = run_coroutine(transaction, self._branches.enlist(transaction, driver, _FIX))
        branch.is_in_orm = True
        if not transaction.blocking and branch.session and not branch.session.lock.locked():
            from ..orm.sqlalchemy.sqlalchemy_compat import get_statement_lock

            # The drivers do not serialize the statements of SQLAlchemy and of `connection()`.
            branch.session.lock = get_statement_lock(connection) or branch.session.lock
        return branch

    def connect_borrowed(self, transaction: Transaction, lock: Any = None) -> Any:
        """Return a SQLAlchemy `Connection` on the branch's pooled connection."""
        pooled = run_coroutine(transaction, self._branches.connect(transaction))
        branch = self._branches.by_transaction[transaction]
        if pooled is not branch.proxy:
            raise TransactionError(
                f"a connection to {self._name} is enlisted, so session() cannot be used: "
                "enlist a session instead"
            )
        return self.lend(type(pooled)(branch, found_rows=True))

    def lend(self, pooled: Any) -> Any:
        """Return a SQLAlchemy `Connection` on a connection proxy."""
        from ..orm.sqlalchemy.explicit_enlist import connect_lent, create_borrowing_engine

        blocking = isinstance(pooled, BlockingMySQLConnection)
        url = "mysql+pymysql://" if blocking else "mysql+aiomysql://"
        if (key := (url, pooled.get_server_info())) not in self._engines:  # a dialect remembers it
            self._engines[key] = create_borrowing_engine(url, blocking=blocking, like=self.engine)
        return connect_lent(self._engines[key], _BorrowedMySQLConnection(pooled))

    def find_connection(self, transaction: Transaction) -> Any:
        """Return the driver's connection on which the branch has begun, or None."""
        branch = self._branches.by_transaction.get(transaction)
        return None if branch is None else unwrap_proxy(branch.connection)

    def end_read_transaction(
        self,
        connection: Any,
        history: Sequence[Statement] | None,
        *,
        keeps_settings: bool = True,
        commits: bool = True,
    ) -> Sequence[Statement]:
        """End a transaction that has only read. Settings belong to the session, so they remain."""
        effect = find_effect(history)
        try:
            if not self._is_in_transaction(connection):
                return ()
            effect = effect or self._find_hidden_effect(connection, history or ())
            if not effect:
                execute_on_dbapi(self._name, connection, "COMMIT AND NO CHAIN NO RELEASE")
        except DatabaseUnavailable:
            pass  # `begin` reports it, unless a retry would hide the loss of a write
        except ServerError as error:
            effect = effect or f"cannot be examined ({error})"
        if effect:
            raise ConfigurationError(
                f"{self._name} cannot enlist the connection: it is in a transaction that {effect}. "
                f"Fix: {_FIX}. {ROLLBACK_FIXTURE_HINT}"
            )
        return ()

    def _is_in_transaction(self, connection: Any) -> bool:
        if self._database.is_mariadb:
            return execute_on_dbapi(self._name, connection, "SELECT @@in_transaction") == [("1",)]
        with suppress(ServerError):  # MySQL has no such variable, but refuses this in a transaction
            probe = "SET session_track_gtids = @@session_track_gtids"
            return bool(execute_on_dbapi(self._name, connection, probe))
        return True

    def _find_hidden_effect(self, connection: Any, history: Sequence[Statement]) -> str:
        """Describe a way in which plain reads may have locked or written, or return ""."""
        levels = execute_on_dbapi(self._name, connection, "SHOW VARIABLES LIKE 't%_isolation'")
        if any(level == "SERIALIZABLE" for _, level in levels):
            return "is SERIALIZABLE, so that its reads hold locks"
        texts = [sql for sql, _ in history]
        seen: set[str] = set()
        while names := _list_names(texts) - seen:
            seen |= names
            query = _READ_DEFINITIONS.format(", ".join(f"'{name}'" for name in names))
            rows = execute_on_dbapi(self._name, connection, query)
            for name, definition in rows:  # a view's is empty without SHOW VIEW
                if not definition or "`(" in definition or find_effect([(definition, None)]):
                    return f"may have written or locked through the function or view {name}"
            texts = [definition for _, definition in rows]
        return ""

    def is_target_of(self, connection: Any) -> bool:
        """Compare the server and database. It reads no table, which would begin a transaction."""
        with suppress(TransactionError):  # the application's statement fails too
            rows = execute_on_dbapi(self._name, connection, f"SELECT {LOCATION}")
            return rows == [self._database.location]
        return False

    def watch_session(self, transaction: Transaction) -> _MySQLSessionWatcher:
        watcher = _MySQLSessionWatcher()
        if (branch := self._branches.by_transaction.get(transaction)) is not None:
            branch.watcher = watcher
        return watcher

    def is_named_by(self, url: Any) -> bool:
        return self._database.url.is_named_by(url)

    def may_have_written(self, transaction: Transaction, connection: Any) -> bool:
        """Compare the session's counters with those from the start of the branch."""
        branch = self._branches.by_transaction.get(transaction)
        if branch is None or branch.session is None or not branch.session.counters:
            return False
        if branch.has_written or branch.session.is_streaming:
            return True
        if connection is None:
            rows = run_coroutine(transaction, branch.session.execute(branch.counters_query))
        else:
            rows = execute_on_dbapi(self._name, connection, branch.counters_query)
        return branch.has_changed_rows(rows)

    def has_lent_connection(self, transaction: Transaction) -> bool:
        branch = self._branches.by_transaction.get(transaction)
        return branch is not None and branch.is_lent

    def note_tables(self, transaction: Transaction, connection: Any) -> None:
        """Do nothing: the branch notes the tables of each statement."""

    def note_reads_before_rollback(self, transaction: Transaction, connection: Any) -> None:
        """Do nothing, as in `note_tables`."""

    def has_written(self, connection: Any) -> bool | None:
        """Compare the counters with those of the previous call in the same transaction."""
        driver = getattr(connection, "driver_connection", connection)
        previous = self._commands.pop(driver, set())
        with suppress(TransactionError):
            self._commands[driver] = set(execute_on_dbapi(self._name, connection, _READ_COMMANDS))
            changed = {name for name, _ in self._commands[driver] - previous}
            if changed.isdisjoint(("Com_commit", "Com_rollback", "Com_xa_start")):
                return bool(changed)
        return None


def _list_names(texts: Sequence[str]) -> set[str]:
    """Return the tokens that may name a function or view, and need no escaping in a literal."""
    return {
        token.strip('`"')
        for text in texts
        for is_standard in (False, True)
        for tokens in split_statements(text, "mysql", standard_strings=is_standard)
        for token in tokens
        if "'" not in token and "\\" not in token
    }


async def run_in_greenlet(function: Callable[..., Any], *args: object) -> Any:
    """Call synchronous code of SQLAlchemy from a coroutine."""
    from sqlalchemy.util import greenlet_spawn

    return await greenlet_spawn(function, *args)


class _MySQLSessionWatcher:
    """The `SessionWatcher` of one branch."""

    _has_changed = False

    def note_statement(self, statement: str, parameters: Any) -> None:
        # On the application's connection, the end of a branch does not release named locks.
        self._has_changed |= may_change_session(statement) or "get_lock" in statement.lower()

    def has_changed(self, connection: Any) -> bool:
        return self._has_changed


class _BorrowedMySQLConnection:
    """A pooled connection for SQLAlchemy, which sets up, resets and closes its connections."""

    def __init__(self, pooled: Any) -> None:
        self.branch: MySQLBranch = pooled._branch
        self.borrowed = pooled

    def __getattr__(self, name: str) -> Any:
        return getattr(self.borrowed, name)

    def character_set_name(self) -> None:
        """Return nothing, so that SQLAlchemy does not send SET NAMES in each transaction."""

    def rollback(self) -> Any:
        """Do nothing: the branch does this."""
        return None if isinstance(self.borrowed, BlockingMySQLConnection) else asyncio.sleep(0)

    commit = ensure_closed = rollback
