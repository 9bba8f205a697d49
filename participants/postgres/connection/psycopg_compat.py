"""Operations on psycopg's objects, with every use of its private names and a check of those.

Two optimizations need private names:

- `Connection._prepared`, with `clear()`, `_names` and `_to_flush`, shares prepared statements
  between transactions.
- The argument names of psycopg's generators identify the statement that an exchange sends.

`verify` exercises them on the first connection of the process. On a mismatch it logs one warning,
and managed connections stop preparing statements and always take the thorough session reset.

`Cursor._execute_send` is overridden to send a client-side cursor's statement with BEGIN.

Barriers raise `Connection._num_transactions`, if it exists, to send BEGIN and COMMIT with their own
statements while psycopg rejects `commit()` and `rollback()`.

Managed connections also need every exchange to pass through `Connection.wait`, under
`Connection.lock`. psycopg has no other hook that sees all cursors, so `verify` rejects a version
without them.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any, NamedTuple, Protocol

import psycopg
from psycopg import AsyncConnection, BaseConnection, Connection, IsolationLevel
from psycopg.abc import PQGen
from psycopg.pq import Format, PGconn
from psycopg.rows import tuple_row

from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.runtime.log_setup import emit

from ...orm.interface import unwrap_proxy

logger = logging.getLogger("syncpoint.postgres")

_PROBE = "SELECT 'syncpoint checks psycopg'"
_COUNT_PROBES = "SELECT count(*) FROM pg_catalog.pg_prepared_statements WHERE statement = %s"

is_verified = False
"""True once `verify` has confirmed the private names, which must not be used before."""
mismatch = ""
"""Description of the check that failed, if one did."""


class ProbedSession(Protocol):
    """The server session on which `verify` runs."""

    raw: Any

    @property
    def is_pooled(self) -> bool:
        """True behind a pooler such as PgBouncer."""

    def run(self, exchange: PQGen[Any], /) -> Awaitable[Any]:
        """Run a psycopg generator to completion, with a timeout."""

    async def deallocate(self) -> object:
        """Drop the statements that psycopg has prepared on the server."""


class ParameterBatch(NamedTuple):
    """The parameters of `executemany`: an iterable with one entry per execution."""

    rows: object


class _ExtendedText(int):
    """The text format, for `Cursor.format`, but sent with the extended query protocol.

    psycopg sends a statement without parameters as a simple query, which a pipeline rejects, unless
    the format equals BINARY. Should that change, the statement is repeated after BEGIN.
    """

    def __eq__(self, other: object) -> bool:
        return other is Format.BINARY

    __hash__ = int.__hash__


EXTENDED_TEXT = _ExtendedText(Format.TEXT)


def derive_class(cls: type, methods: Mapping[str, Any]) -> type:
    """Return a subclass of the same name and layout, to which an instance can be switched."""
    names = {"__slots__": (), "__module__": cls.__module__, "__qualname__": cls.__qualname__}
    return type(cls.__name__, (cls,), {**names, **methods})


@lru_cache(maxsize=100)
def extended_cursor_class(cls: Any) -> type:
    """Return a subclass of a client-side cursor that uses the extended query protocol.

    If psycopg stops calling that method, the statement is repeated after BEGIN.
    """

    def send(self: Any, *args: Any, **options: Any) -> None:
        cls._execute_send(self, *args, **options | {"force_extended": True})

    return derive_class(cls, {"_execute_send": send})


class _Mismatch(Exception):
    """A private name exists but does not behave as expected."""


def share_prepared_statements(source: Any, target: Any) -> None:
    """Make two connection objects over one session use the same statement cache."""
    target._prepared = source._prepared


def has_deferred_deallocation(connection: Any) -> bool:
    """Return True if psycopg will send DEALLOCATE ALL after the connection's next statement."""
    return None in connection._prepared._to_flush


def may_deallocate(connection: Any) -> bool:
    """Return True if psycopg may deallocate anything after the connection's next statement."""
    cache = connection._prepared
    return bool(cache._to_flush) or len(cache._names) > cache.prepared_max


def forget_prepared_statements(connection: Any) -> bool:
    """Empty the statement cache; return True if the caller must deallocate on the server."""
    if not connection._prepared.clear() and not has_deferred_deallocation(connection):
        return False
    # The old cache would send DEALLOCATE ALL after the next statement, even if it prepared that.
    limits = connection.prepare_threshold, connection.prepared_max
    connection._prepared = type(connection._prepared)()
    connection.prepare_threshold, connection.prepared_max = limits
    return True


async def send_deferred_deallocation(
    connection: Any, pgconn: Any, run: Callable[[PQGen[Any]], Awaitable[Any]]
) -> None:
    """Execute an empty statement, after which psycopg sends any DEALLOCATE that it has deferred.

    Needs no private name: an asynchronous copy of the connection shares its statement cache.
    """
    copy: Any = AsyncConnection(pgconn)
    try:
        vars(copy).update(vars(connection), pgconn=pgconn, lock=copy.lock)
        copy.wait = lambda exchange, *_, **__: run(exchange)
        await AsyncConnection.set_autocommit(copy, True)
        await psycopg.AsyncCursor(copy, row_factory=tuple_row).execute(b"", prepare=False)
    finally:
        copy.pgconn = closed_pgconn()  # or psycopg warns of a connection left open


def belongs_to_pool(connection: object) -> bool:
    """Return True if the connection is checked out from a pool of `psycopg_pool`.

    Such a connection refers to its pool, under a name that is private.
    """
    if (module := sys.modules.get("psycopg_pool")) is None:
        return False
    pools = tuple(getattr(module, name, ()) for name in ("ConnectionPool", "AsyncConnectionPool"))
    return any(isinstance(value, pools) for value in tuple(vars(connection).values()))


def exchange_arguments(exchange: object) -> Mapping[str, Any]:
    """Return the arguments of a generator that has not started; empty for any other object."""
    frame = getattr(exchange, "gi_frame", None)
    return {} if frame is None else frame.f_locals.copy()  # the proxy's lookups are slow


def describe_exchange(arguments: Mapping[str, Any]) -> tuple[Any, Any, Any, bool]:
    """Return an exchange's cursor, query and parameters, or None for each, and whether it is COPY.

    Never raises. The result may be relied on only if `is_verified`.
    """
    argument = arguments.get
    copy = argument("statement")
    rows = argument("params_seq")
    parameters = argument("params") if rows is None else ParameterBatch(rows)
    return argument("self"), argument("query", copy), parameters, copy is not None


def rebind_cursor(cursor: Any, connection: Any) -> None:
    """Initialize a cursor again, with its settings, on the connection's current libpq object."""
    settings = cursor.format, cursor.arraysize
    kind: Any = psycopg.Cursor if isinstance(cursor, psycopg.Cursor) else psycopg.AsyncCursor
    adapters, connection.adapters = connection.adapters, cursor.adapters
    try:
        unwrap_proxy(kind).__init__(cursor, connection, row_factory=cursor.row_factory)
    finally:
        connection.adapters = adapters
    cursor.format, cursor.arraysize = settings


def rebind_notifies(exchange: PQGen[Any], pgconn: Any) -> PQGen[Any]:
    """Move an exchange of `notifies()` to another libpq object. Return any other unchanged."""
    frame = getattr(exchange, "gi_frame", None)
    if frame is None or frame.f_code.co_name != "notifies" or set(frame.f_locals) != {"pgconn"}:
        return exchange
    rebound: PQGen[Any] = frame.f_globals["notifies"](pgconn)
    return rebound


def recreate_exchange(exchange: Any, arguments: Mapping[str, Any]) -> PQGen[Any]:
    """Return an exchange that has not started, for the same call of a cursor's generator."""
    options = dict(arguments)
    recreated: PQGen[Any] = getattr(options.pop("self"), exchange.__name__)(**options)
    return recreated


def closed_pgconn() -> Any:
    """Return a libpq connection that is closed."""
    pgconn = PGconn.connect_start(b"closed")  # not a connection string, so nothing is opened
    pgconn.finish()
    return pgconn


async def verify(session: ProbedSession) -> None:
    """Check the installed psycopg on an idle session, unless the process has a result already.

    Raises:
        ConfigurationError: This psycopg version cannot support managed connections.
        psycopg.OperationalError: The session failed. The next session repeats the check.
    """
    global is_verified, mismatch
    if is_verified or mismatch:
        return
    exchanges = await _intercept_exchanges()
    try:
        _check_descriptions(exchanges)
        if session.is_pooled and session.raw.prepare_threshold is None:
            return  # the pooler may not support prepared statements, and none are used
        await _check_statement_cache(session)
    except psycopg.OperationalError:
        raise
    except Exception as error:
        if not mismatch:  # sessions may open concurrently
            is_verified = False
            mismatch = f"{type(error).__name__}: {one_line(error)}"
            message = (
                "psycopg {version} has changed internals that Syncpoint uses for speed ({error}). "
                "Transactions remain correct, but do not use prepared statements. Fix: upgrade "
                "Syncpoint"
            )
            fields: dict[str, Any] = {"error": mismatch}
            version = psycopg.__version__
            emit(logger, logging.WARNING, "psycopg-fallback", message, version=version, **fields)
    else:
        is_verified = not mismatch


class _Intercepted(Exception):
    """Raised in place of running an exchange; the argument is its description."""


def _intercept(exchange: object, *_: object, **__: object) -> None:
    raise _Intercepted(describe_exchange(exchange_arguments(exchange)))


async def _intercept_exchanges() -> list[tuple[Any, Any, Any, bool]]:
    """Describe a statement of each connection class, without a server."""
    exchanges = []
    for kind, cursor_kind in ((Connection, psycopg.Cursor), (AsyncConnection, psycopg.AsyncCursor)):
        connection: Any = kind(closed_pgconn())
        connection.wait = _intercept
        try:
            with suppress(psycopg.Error, AttributeError):
                connection.lock.locked()
                pending: Any = cursor_kind(connection).execute(_PROBE, ("value",))
                if kind is AsyncConnection:
                    await pending
        except _Intercepted as intercepted:
            exchanges.append(intercepted.args[0])
        else:
            raise ConfigurationError(
                f"psycopg {psycopg.__version__} is not supported: its statements do not pass "
                f"through {kind.__name__}.wait and {kind.__name__}.lock. Fix: upgrade Syncpoint, "
                "or install an earlier psycopg"
            )
    return exchanges


def _check_descriptions(exchanges: list[tuple[Any, Any, Any, bool]]) -> None:
    for cursor, *described in exchanges:
        is_cursor = isinstance(cursor, psycopg.Cursor | psycopg.AsyncCursor)
        if not is_cursor or described != [_PROBE, ("value",), False]:
            raise _Mismatch("an exchange does not show its statement")


async def _check_statement_cache(session: ProbedSession) -> None:
    """Check that two connection objects share a prepared statement until it is discarded."""
    raw = session.raw
    threshold = raw.prepare_threshold
    maximum = raw.prepared_max
    raw.prepare_threshold = 0
    raw.prepared_max = None
    try:
        for _ in range(2):
            try:
                counts = [await _run_probe(raw, session.run) for _ in range(2)]
                if counts != [1, 1] and not session.is_pooled:  # a pooler switches sessions
                    raise _Mismatch("_prepared does not share prepared statements")
                if not raw._prepared._names or may_deallocate(raw):
                    raise _Mismatch("_names does not list prepared statements")
                if raw._prepared.clear() is not True:
                    raise _Mismatch("_prepared.clear() does not report prepared statements")
                if not forget_prepared_statements(raw) or has_deferred_deallocation(raw):
                    raise _Mismatch("_to_flush does not show a deferred DEALLOCATE ALL")
            except psycopg.OperationalError:
                raise
            except Exception:
                await session.deallocate()
                raise
            await session.deallocate()
    finally:
        raw.prepare_threshold = threshold
        raw.prepared_max = maximum


async def _run_probe(raw: Any, run: Callable[[PQGen[Any]], Awaitable[Any]]) -> int:
    """Run the probe on a new connection object; return how often the session has it prepared."""
    connection: Any = AsyncConnection(raw.pgconn)
    try:
        connection.wait = lambda exchange, *_, **__: run(exchange)
        await connection.set_autocommit(True)
        share_prepared_statements(raw, connection)
        await connection.execute(_PROBE)
        cursor = await connection.execute(_COUNT_PROBES, (_PROBE,), prepare=False)
        return int((await cursor.fetchone())[0])
    finally:
        connection.pgconn = closed_pgconn()  # or psycopg warns of a connection left open


_ASYNC_CURSORS: dict[Any, Any] = {
    psycopg.Cursor: psycopg.AsyncCursor,
    psycopg.ClientCursor: psycopg.AsyncClientCursor,
    psycopg.RawCursor: psycopg.AsyncRawCursor,
    psycopg.ServerCursor: psycopg.AsyncServerCursor,
    psycopg.RawServerCursor: psycopg.AsyncRawServerCursor,
}
_SYNC_CURSORS = {value: key for key, value in _ASYNC_CURSORS.items()}


def copy_factories(source: Any, target: Any) -> None:
    """Copy the row and cursor factories to another connection.

    Between a synchronous and an asynchronous connection, a cursor class is replaced by its
    counterpart, or by the default if it has none.
    """
    target.row_factory = source.row_factory
    is_async = isinstance(target, AsyncConnection)
    if isinstance(source, AsyncConnection) == is_async:
        target.cursor_factory = source.cursor_factory
        target.server_cursor_factory = source.server_cursor_factory
        return
    counterparts = _ASYNC_CURSORS if is_async else _SYNC_CURSORS
    for name in ("cursor_factory", "server_cursor_factory"):
        setattr(target, name, counterparts.get(getattr(source, name), getattr(target, name)))


async def convert_connection(
    connection: BaseConnection[Any], kind: type[BaseConnection[Any]]
) -> BaseConnection[Any]:
    """Return an autocommit connection of class `kind` that takes over the server session."""
    if isinstance(connection, kind):
        return connection
    converted: Any = kind(connection.pgconn)
    detach_session(connection)
    copy_factories(connection, converted)
    converted.prepare_threshold = None  # the session may have statements under the same names
    if isinstance(converted, AsyncConnection):
        await converted.set_autocommit(True)
    else:
        converted.set_autocommit(True)
    result: BaseConnection[Any] = converted
    return result


def detach_session(connection: BaseConnection[Any]) -> None:
    """Turn the object into a closed connection, without closing its server session."""
    connection.pgconn = closed_pgconn()


def begin_statement(connection: BaseConnection[Any]) -> str:
    """Return BEGIN with the isolation level and the modes that are set on the connection."""
    statement = "BEGIN"
    if connection.isolation_level is not None:
        level = IsolationLevel(connection.isolation_level).name.replace("_", " ")
        statement += f" ISOLATION LEVEL {level}"
    if connection.read_only is not None:
        statement += " READ ONLY" if connection.read_only else " READ WRITE"
    if connection.deferrable is not None:
        statement += " DEFERRABLE" if connection.deferrable else " NOT DEFERRABLE"
    return statement


def can_reject_commit(raw: object) -> bool:
    """Return True for a psycopg connection on which `rejecting_commit` works."""
    return isinstance(raw, BaseConnection) and getattr(raw, "_num_transactions", None) == 0


@contextmanager
def rejecting_commit(raw: Any) -> Iterator[None]:
    """Make psycopg treat the block like one of `transaction()`, without sending anything."""
    raw._num_transactions += 1
    try:
        yield
    finally:
        raw._num_transactions -= 1
