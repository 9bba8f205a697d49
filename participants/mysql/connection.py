"""Proxies for a connection and its cursors, which work only in their branch or snapshot.

Code that is written for aiomysql or PyMySQL can use their standard cursor classes and catch their
exceptions, even if the connection comes from an engine with another driver.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from importlib import import_module
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, NoReturn, Self, cast

import pymysql

from syncpoint.adapter import TransactionAborted, TransactionError, require_await

from .branch import MySQLBranch
from .drivers import is_unbuffered
from .statements import count_found_rows

if TYPE_CHECKING:
    from .reader import MySQLReader

_LOCAL_METHODS = re.compile(  # these send nothing to the server
    r"get_\w+|escape\w*|set\w+putsizes|literal|mogrify|affected_rows|\w+_id|character_set_name"
)
_FETCH_METHODS = ("fetchone", "fetchmany", "fetchall", "scroll")
_DEFAULT_CURSOR_MODULES = ("aiomysql.cursors", "pymysql.cursors")
_OTHER_DRIVERS = ("asyncmy", "MySQLdb")


class _ConnectionProxy:
    def __init__(self, branch: MySQLBranch | MySQLReader, *, found_rows: bool = False) -> None:
        assert branch.session is not None
        self._branch = branch
        self._session = branch.session
        self._found_rows = found_rows

    def __getattr__(self, name: str) -> Any:
        value = _get_local_attribute(self._session.connection, name)
        self._branch.ensure_active()
        return value

    def commit(self) -> NoReturn:
        """Raise `TransactionError`, because only the coordinator commits."""
        self._require_branch("commit")
        raise TransactionError(
            f"commit() was called on a connection to {self._branch.name}: remove the call, since "
            "the transaction commits when its function or block ends"
        )

    def rollback(self) -> NoReturn:
        """Abort the whole transaction, and raise `TransactionAborted`."""
        branch = self._require_branch("rollback")
        branch.ensure_active()
        error = TransactionAborted(f"rollback() was called on a connection to {branch.name}")
        branch.transaction.doom(error)
        raise error

    def _create_cursor(self, *classes: Any) -> Any:
        self._branch.ensure_active()
        connection = self._session.connection
        equivalents = (_find_cursor_class(connection, cls) for cls in classes)
        return self._session.traced_connection.cursor(*equivalents)

    def _require_branch(self, method: str) -> MySQLBranch:
        if not isinstance(self._branch, MySQLBranch):
            raise TransactionError(
                f"{method}() was called in a snapshot of {self._branch.name}: remove the call, "
                "since the snapshot ends with its block"
            )
        return self._branch

    def close(self) -> None:
        """Do nothing: the connection returns to the pool when the transaction ends."""


class _CursorProxy:
    def __init__(self, connection: _ConnectionProxy, cursor: Any) -> None:
        vars(self).update(connection=connection, _cursor=cursor)

    def __getattr__(self, name: str) -> Any:
        if name in _FETCH_METHODS and not is_unbuffered(self._cursor):
            return getattr(self._cursor, name)
        if name in (*_FETCH_METHODS, "nextset"):
            return partial(self._call, name, None)
        return _get_local_attribute(self._cursor, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._cursor, name, value)

    @contextmanager
    def _guard(self, statement: str | None) -> Iterator[None]:
        branch = self.connection._branch
        with branch.guard(statement):
            if statement and self.connection._found_rows:
                vars(self).pop("rowcount", None)
                self.connection._session.connection.summaries = []
            try:
                yield
            except Exception as error:
                cls = type(error)
                if _get_package(cls) not in _OTHER_DRIVERS or not hasattr(pymysql, cls.__name__):
                    raise
                sqlstate = getattr(error, "sqlstate", None)
                raise _create_common_error(cls, error.args, sqlstate) from error
        if statement and self._cursor.description is None and isinstance(branch, MySQLBranch):
            branch.has_written |= self._cursor.rowcount > 0

    def _recount(self, statement: str | None, result: Any) -> Any:
        """Replace the row count and the result of a statement, if SQLAlchemy's differ."""
        if not (statement and self.connection._found_rows):
            return result
        count = count_found_rows(statement, self.connection._session.connection.summaries)
        return result if count is None else vars(self).setdefault("rowcount", count)

    def execute(self, query: str, args: Any = None) -> Any:
        """Run a statement, as the driver's cursor does.

        Args:
            query: The statement, with `%s` placeholders.
            args: The values of the placeholders.
        """
        return self._call("execute", _to_text(query), query, args)

    def executemany(self, query: str, args: Any) -> Any:
        """Run a statement for each set of arguments, as the driver's cursor does.

        Args:
            query: The statement, with `%s` placeholders.
            args: The values of the placeholders, for each run.
        """
        return self._call("executemany", _to_text(query), query, args)

    def callproc(self, procname: str, args: Any = ()) -> Any:
        """Call a stored procedure, as the driver's cursor does.

        Args:
            procname: The procedure's name.
            args: Its arguments.
        """
        return self._call("callproc", "CALL", procname, args)


class MySQLConnection(_ConnectionProxy):
    """An asynchronous connection in a transaction. Concurrent statements run in turn."""

    def cursor(self, *classes: type) -> MySQLCursor:
        """Return a cursor to `await` or use with `async with`.

        Args:
            *classes: The driver's cursor classes, such as `DictCursor`.
        """
        return MySQLCursor(self, self._create_cursor(*classes))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass


class MySQLCursor(_CursorProxy):
    """An asynchronous cursor in a transaction."""

    def _call(self, method: str, statement: str | None, *args: Any, **kwargs: Any) -> Any:
        branch = self.connection._branch
        session = self.connection._session

        async def call() -> Any:
            async with session.lock:
                with self._guard(statement):
                    result = await getattr(self._cursor, method)(*args, **kwargs)
                    return self._recount(statement, result)

        branch.ensure_active()  # the lock may belong to another branch by now
        if not isinstance(branch, MySQLBranch):
            return call()
        return require_await(branch.transaction, f"cursor.{method}()", call())

    async def close(self) -> None:
        """Read any remaining results, unless the transaction is over."""
        if self.connection._branch.is_active:
            await self._call("close", None)

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if isawaitable(self._cursor):  # aiomysql's, but not asyncmy's
            vars(self)["_cursor"] = await self._cursor
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (row := await self.fetchone()) is not None:
            yield row


class BlockingMySQLConnection(_ConnectionProxy):
    """A synchronous connection in a transaction. Concurrent statements run in turn."""

    def cursor(self, cursor: type | None = None) -> BlockingMySQLCursor:
        """Return a cursor.

        Args:
            cursor: The driver's cursor class, such as `DictCursor`.
        """
        return BlockingMySQLCursor(self, self._create_cursor(cursor))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


class BlockingMySQLCursor(_CursorProxy):
    """A synchronous cursor in a transaction."""

    def _call(self, method: str, statement: str | None, *args: Any, **kwargs: Any) -> Any:
        branch = self.connection._branch
        session = self.connection._session
        branch.ensure_active()  # the lock may belong to another branch by now
        orm_lock = branch.statement_lock if isinstance(branch, MySQLBranch) else None
        with orm_lock or nullcontext(), session.lock, self._guard(statement):
            return self._recount(statement, getattr(self._cursor, method)(*args, **kwargs))

    def close(self) -> None:
        """Read any remaining results, unless the transaction is over."""
        if self.connection._branch.is_active:
            self._call("close", None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(iter(self.fetchone, None))


def _get_local_attribute(target: Any, name: str) -> Any:
    """Return an attribute of a driver's object, unless it could run a statement unguarded."""
    value = getattr(target, name)
    is_method = callable(value) and not isinstance(value, type)
    if name.startswith("_") or (is_method and not _LOCAL_METHODS.fullmatch(name)):
        raise AttributeError(f"{name!r} is not available in a transaction: use cursor().execute()")
    return value


def _get_package(cls: type) -> str:
    return cls.__module__.partition(".")[0]


def _find_cursor_class(connection: Any, cls: type | None) -> Any:
    """Return the connection's equivalent of a cursor class of aiomysql or PyMySQL, or `cls`."""
    driver = _get_package(type(connection))
    if cls and cls.__module__ in _DEFAULT_CURSOR_MODULES and driver in _OTHER_DRIVERS:
        return getattr(import_module(f"{driver}.cursors"), cls.__name__, cls)
    return cls


def _create_common_error(cls: type, args: tuple[Any, ...], sqlstate: str | None) -> Exception:
    """Return an exception of both `cls` and PyMySQL's class of the same name."""
    error = _derive_common_error_class(cls)(*args)
    error.sqlstate = sqlstate
    return cast(Exception, error)


@cache
def _derive_common_error_class(cls: type) -> type[Any]:
    def reduce(error: Any) -> tuple[Any, ...]:  # pickle cannot find the class by its name
        return _create_common_error, (cls, error.args, error.sqlstate), vars(error)

    namespace = {
        "__module__": cls.__module__,
        "__reduce__": reduce,
        "__setstate__": BaseException.__setstate__,
    }
    return type(cls.__name__, (cls, getattr(pymysql, cls.__name__)), namespace)


def _to_text(query: str | bytes) -> str:
    return query if isinstance(query, str) else query.decode(errors="replace")
