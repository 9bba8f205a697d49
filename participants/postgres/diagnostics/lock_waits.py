"""Diagnose lock waits: the sessions that a branch blocks, and what blocks a session.

The queries read `pg_prepared_xacts`, `pg_locks` and `pg_stat_activity` and need no special
privileges. A prepared branch's locks belong to no process, so they are found through its lock on
its own xid. A session that waits for one of its rows waits for that same lock.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager
from weakref import WeakKeyDictionary

import msgspec
import psycopg
from msgspec.structs import replace
from psycopg.sql import Literal

from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.model import Branch, BranchId, BranchSession, TransactionId, Xid
from syncpoint.coordinator.participant import BlockedSession, LockWait
from syncpoint.coordinator.sql_masking import mask_literals
from syncpoint.coordinator.stores.postgresql.quoting import quote_text_array
from syncpoint.coordinator.stores.postgresql.sql import LITERALS, PreparingBinder

from ..connection.factory import ConnectionFactory
from ..connection.pool import PostgresPool
from ..connection.server_connection import ServerConnection
from ..sql.responses import DatabaseUnavailable, PostgresReply
from ..sql.statements import PostgresServerInfo
from .read_only_session import ReadOnlySession, open_read_only

QUERY_TIMEOUT = 5.0
MAX_QUERY_LENGTH = 120
MAX_LISTED_HOLDERS = 2

Execute = Callable[[bytes], Awaitable[PostgresReply]]

_SAME_LOCK_TARGET = """
    (held.locktype, held.database, held.relation, held.page, held.tuple,
     held.transactionid, held.classid, held.objid, held.objsubid)
    IS NOT DISTINCT FROM
    (waiter.locktype, waiter.database, waiter.relation, waiter.page, waiter.tuple,
     waiter.transactionid, waiter.classid, waiter.objid, waiter.objsubid)"""

# `waitstart` exists from version 14; before that the statement's age is used.
_WAITING_SESSIONS = (
    """
WITH locks AS MATERIALIZED (SELECT * FROM pg_locks),
branches AS (
    SELECT prepared.gid, own.virtualtransaction
    FROM pg_prepared_xacts AS prepared JOIN locks AS own
    ON own.locktype = 'transactionid' AND own.transactionid = prepared.transaction
    AND own.granted AND own.pid IS NULL
    WHERE prepared.database = current_database() AND prepared.gid = ANY ({gids})
)
SELECT waiter.pid AS session,
       waiter.mode,
       pg_blocking_pids(waiter.pid) AS blockers,
       extract(epoch FROM clock_timestamp() - coalesce(
           (to_jsonb(waiter) ->> 'waitstart')::timestamptz, activity.query_start))::float8
           AS seconds,
       coalesce(activity.query, '') AS query,
       ARRAY(
           SELECT ARRAY[branches.gid, held.mode]
           FROM branches JOIN locks AS held USING (virtualtransaction)
           WHERE held.granted AND held.pid IS NULL AND """
    + _SAME_LOCK_TARGET
    + """
       ) AS held
FROM locks AS waiter LEFT JOIN pg_stat_activity AS activity USING (pid)
WHERE NOT waiter.granted AND waiter.pid IS NOT NULL
"""
)

_BACKENDS = """
SELECT pid, (extract(epoch FROM backend_start) * 1000000)::bigint AS started_us
FROM pg_stat_activity WHERE datname = current_database() AND pid = ANY (ARRAY[{pids}]::integer[])
"""

# The sessions at the head of a session's wait chain; pid 0 is a prepared transaction.
_ROOT_BLOCKERS = """
WITH RECURSIVE line(pid) AS (
    SELECT pid FROM pg_stat_activity WHERE {which}
    UNION SELECT unnest(pg_blocking_pids(pid)) FROM line WHERE pid <> 0
)
SELECT pid, application_name, state,
       extract(epoch FROM clock_timestamp() - xact_start)::integer, query
FROM line LEFT JOIN pg_stat_activity USING (pid)
WHERE NOT EXISTS (SELECT FROM pg_locks WHERE pg_locks.pid = line.pid AND NOT granted)
AND line.pid NOT IN (SELECT pid FROM pg_stat_activity WHERE {which})
"""

_PREPARED_BLOCKERS = (
    """
WITH RECURSIVE locks AS MATERIALIZED (SELECT * FROM pg_locks),
line(pid) AS (
    SELECT pid FROM pg_stat_activity WHERE {which}
    UNION SELECT unnest(pg_blocking_pids(pid)) FROM line WHERE pid <> 0
)
SELECT DISTINCT gid, extract(epoch FROM clock_timestamp() - prepared)::integer,
       held.mode, waiter.mode
FROM line JOIN locks AS waiter USING (pid)
JOIN locks AS held ON held.granted AND held.pid IS NULL AND """
    + _SAME_LOCK_TARGET
    + """
JOIN locks AS own ON own.virtualtransaction = held.virtualtransaction AND own.granted
    AND own.locktype = 'transactionid' AND own.pid IS NULL
JOIN pg_prepared_xacts AS branch ON branch.transaction = own.transactionid
WHERE NOT waiter.granted
"""
)

_HIDDEN = "<insufficient privilege>"
_HIDDEN_NOTE = "its query is shown to its own role, to pg_read_all_stats and to superusers"

# PostgreSQL's lock conflict table: each string lists the indexes of the conflicting modes.
_MODES = (
    "AccessShareLock",
    "RowShareLock",
    "RowExclusiveLock",
    "ShareUpdateExclusiveLock",
    "ShareLock",
    "ShareRowExclusiveLock",
    "ExclusiveLock",
    "AccessExclusiveLock",
)
_CONFLICTS = ("7", "67", "4567", "34567", "23567", "234567", "1234567", "01234567")

# One row per waiter and conflicting holder, from one snapshot of `pg_locks`, which is read only if
# one of `pids` waits. `pg_blocking_pids` locks the whole lock table and lists everyone ahead in the
# queue, so it is left for waiters that conflict with no holder, such as reads behind ALTER TABLE.
_WAIT_EDGES = f"""
WITH locks AS MATERIALIZED (
    SELECT pid, granted, locktype, transactionid, virtualtransaction,
           array_position({quote_text_array(_MODES)}, mode) AS level,
           ROW(locktype, database, relation, page, tuple, virtualxid, transactionid,
               classid, objid, objsubid)::text AS target
    FROM pg_locks WHERE mode <> 'SIReadLock' AND EXISTS (
        SELECT FROM unnest({{pids}}::int[]) AS asked WHERE cardinality(pg_blocking_pids(asked)) > 0)
)
SELECT waiter.pid, waiter.locktype, left(nullif(activity.query, '{_HIDDEN}'), 1000),
       concat_ws(' ', waiter.virtualtransaction, waiter.target, extract(epoch FROM query_start)),
       CASE WHEN held.granted THEN held.pid::text
            ELSE array_to_string(array_remove(pg_blocking_pids(waiter.pid), 0), ' ') END,
       CASE WHEN held.granted AND held.pid IS NULL THEN (
           SELECT min(gid) FROM pg_prepared_xacts JOIN locks AS own ON transactionid = transaction
           WHERE own.granted AND own.virtualtransaction = held.virtualtransaction) END
FROM locks AS waiter
LEFT JOIN pg_stat_activity AS activity ON activity.pid = waiter.pid AND datname = current_database()
LEFT JOIN locks AS held ON held.granted AND held.target = waiter.target
    AND held.pid IS DISTINCT FROM waiter.pid
    AND strpos(({quote_text_array(_CONFLICTS)})[held.level], (waiter.level - 1)::text) > 0
WHERE NOT waiter.granted
"""
_WAIT_EDGES_SETTINGS = "SET LOCAL jit = off; SET LOCAL plan_cache_mode = force_generic_plan; "
_NO_PRIVILEGE = "42501"

_prepared_by_connection: WeakKeyDictionary[object, dict[str, str]] = WeakKeyDictionary()


class LockWaitRow(msgspec.Struct, frozen=True):
    """A session that waits for a lock; `held` lists branches' locks on the same object."""

    session: int
    mode: str
    blockers: Sequence[int]
    seconds: float | None
    query: str
    held: Sequence[tuple[str, str]] = ()


class BackendRow(msgspec.Struct, frozen=True):
    """A backend; `started_us` is None if the current role may not inspect it."""

    pid: int
    started_us: int | None


@asynccontextmanager
async def _open_reader(name: str, factory: ConnectionFactory) -> AsyncIterator[ReadOnlySession]:
    try:
        async with asyncio.timeout(QUERY_TIMEOUT), open_read_only(factory) as reader:
            yield reader
    except (psycopg.Error, DatabaseUnavailable, ConfigurationError) as error:
        reason = factory.dsn.redact(str(error))
        raise DatabaseUnavailable(
            f"could not list the waiting sessions of {name}: {reason}"
        ) from error
    except TimeoutError as error:
        raise DatabaseUnavailable(f"{name} does not respond") from error


async def find_blocked_sessions(
    name: str, factory: ConnectionFactory, branches: Collection[Branch]
) -> list[BlockedSession]:
    """List the sessions that prepared branches block, or raise `DatabaseUnavailable`."""
    gids = {str(branch.xid): branch.id for branch in branches}
    async with _open_reader(name, factory) as reader:
        queue = await reader.fetch(
            _WAITING_SESSIONS.format(gids=quote_text_array(gids)), LockWaitRow
        )
    waiters = [waiter for gid, branch in gids.items() for waiter in _blocked_by(queue, gid, branch)]
    return sorted(waiters, key=lambda row: -(row.seconds or 0))


async def find_blocked_by_running(
    name: str, factory: ConnectionFactory, sessions: Collection[BranchSession]
) -> tuple[list[BlockedSession], str]:
    """List the sessions that running branches block, and why that may be incomplete.

    Raises:
        DatabaseUnavailable: The server could not be queried.
    """
    pids = ", ".join(f"{session.session:d}" for session in sessions)
    async with _open_reader(name, factory) as reader:
        backends = await reader.fetch(_BACKENDS.format(pids=pids), BackendRow)
        queue = await reader.fetch(_WAITING_SESSIONS.format(gids=quote_text_array(())), LockWaitRow)
    starts = {backend.pid: backend.started_us for backend in backends}
    waiters: list[BlockedSession] = []
    limitation = ""
    for session in sessions:
        pid = session.session
        started_us = starts.get(session.session)
        if not pid:
            limitation = "a connection pooler hides which server process runs the branch"
            continue
        if pid not in starts or (started_us and session.started_us not in (0, started_us)):
            limitation = f"the branch's server process {pid} was not found: it may have exited"
            continue
        if started_us is None:
            limitation = (
                f"this role may not verify that process {pid} still runs the branch: grant it "
                "pg_read_all_stats"
            )
        others = [row for row in queue if row.session != pid]
        direct = [row.session for row in others if pid in row.blockers]
        waiters += _follow_queue(others, direct, session.branch)
    return sorted(waiters, key=lambda row: -(row.seconds or 0)), limitation


def _blocked_by(
    queue: Sequence[LockWaitRow], gid: str, branch: BranchId
) -> Iterator[BlockedSession]:
    """Yield the sessions that a prepared branch blocks, directly or transitively."""
    return _follow_queue(queue, [row.session for row in queue if _blocks(gid, row)], branch)


def _follow_queue(
    queue: Sequence[LockWaitRow], direct: Collection[int], branch: BranchId
) -> Iterator[BlockedSession]:
    """Yield the `direct` waiters of a branch, and all sessions that wait behind them."""
    frontier: Mapping[int, int | None] = dict.fromkeys(direct)
    blocker_by_session: dict[int, int | None] = {}
    while frontier:
        blocker_by_session |= frontier
        frontier = {
            row.session: next(b for b in row.blockers if b in frontier)
            for row in queue
            if row.session not in blocker_by_session and frontier.keys() & set(row.blockers)
        }
    for row in queue:
        if row.session in blocker_by_session:
            hidden = row.query == _HIDDEN
            yield BlockedSession(
                branch,
                row.session,
                row.seconds,
                "" if hidden else _shorten(row.query),
                blocker_by_session[row.session],
                _HIDDEN_NOTE if hidden else "",
            )


def _blocks(gid: str, waiter: LockWaitRow) -> bool:
    return any(holder == gid and _modes_conflict(mode, waiter.mode) for holder, mode in waiter.held)


def _modes_conflict(held: str, requested: str) -> bool:
    if held not in _MODES or requested not in _MODES:
        return False  # a predicate lock, which never blocks
    return str(_MODES.index(requested)) in _CONFLICTS[_MODES.index(held)]


def _shorten(query: str) -> str:
    line = one_line(mask_literals(query))
    return line if len(line) <= MAX_QUERY_LENGTH else line[: MAX_QUERY_LENGTH - 1] + "…"


def name_session(server: PostgresServerInfo, pid: int | str) -> str:
    """Return a backend's name in a `LockWait`. The incarnation tells cloned servers apart."""
    return f"{pid}@{server.system_identifier ^ server.incarnation:x}"


async def read_lock_waits(
    name: str, pool: PostgresPool, sessions: Collection[str]
) -> list[LockWait]:
    """Implement `LockWaitReporter.read_lock_waits` in one round trip on a connection of `pool`."""
    pids = [int(session.partition("@")[0]) for session in sessions if session]
    if not pids:
        return []
    failure = f"could not read the lock waits of {name}"
    try:
        connection = await pool.acquire(asyncio.get_running_loop().time() + QUERY_TIMEOUT)
    except (psycopg.Error, TimeoutError) as error:  # the driver's message may quote the URL
        raise DatabaseUnavailable(f"{failure}: no connection is available") from error
    try:
        reply = await _query_wait_edges(connection, pids)
    finally:
        pool.release(connection)
    if not reply.succeeded and reply.sqlstate != _NO_PRIVILEGE:  # `check` reports that
        raise DatabaseUnavailable(f"{failure}: {reply}")
    waits = _parse_waits(reply, connection.server_info)
    reached = []
    pending = list(sessions)
    while pending:
        if (wait := waits.pop(pending.pop(), None)) is not None:
            reached.append(wait)
            pending += wait.sessions
    return reached


async def _query_wait_edges(connection: ServerConnection, pids: Sequence[int]) -> PostgresReply:
    """Run `_WAIT_EDGES` as a prepared statement, since planning is most of its cost."""
    prepared = _prepared_by_connection.setdefault(connection.raw, {})
    bind = LITERALS if connection.is_pooled else PreparingBinder(prepared)
    statement = bind.statement(_WAIT_EDGES.format(pids=bind.bigint_array(pids)))
    prepared.update(bind.take_added())
    reply = await connection.execute((_WAIT_EDGES_SETTINGS + statement).encode(), QUERY_TIMEOUT)
    if not reply.succeeded and reply.sqlstate != _NO_PRIVILEGE:  # PREPARE checks no privileges
        connection.close()  # the statement may or may not exist
    return reply


def _parse_waits(reply: PostgresReply, server: PostgresServerInfo) -> dict[str, LockWait]:
    waits: dict[str, LockWait] = {}
    prepared: tuple[TransactionId, ...]
    queued = set()
    for pid, locktype, query, token, blockers, gid in reply.rows:
        session = name_session(server, pid or "")
        known = waits.get(session) or LockWait(session, (), (), _shorten(query or ""), token or "")
        sessions = tuple(name_session(server, each) for each in (blockers or "").split())
        prepared = (xid.transaction,) if gid and (xid := Xid.parse(gid)) else ()
        sessions = known.sessions + sessions
        prepared = known.prepared + prepared
        waits[session] = replace(known, sessions=sessions, prepared=prepared)
        if locktype == "tuple":
            queued.add(session)
    # The holder of a tuple lock is only the first in the row's queue. Aborting it would end no
    # cycle, so those behind it are reported as waiting for the transactions that have the row.
    for session in queued:
        wait = waits[session]
        first = [waits[each] for each in wait.sessions if each in waits and each not in queued]
        owners = tuple(each for ahead in first for each in ahead.sessions)
        if first and len(first) == len(wait.sessions) and session not in owners:
            prepared = tuple(each for ahead in first for each in ahead.prepared)
            waits[session] = replace(wait, sessions=owners, prepared=prepared)
    return waits


async def describe_wait(
    name: str,
    statement: str,
    process_id: int | None,
    execute: Execute,
    seconds: float,
    transactions_by_pid: Mapping[str, TransactionId],
) -> str:
    """Explain in one sentence why a statement is still running, within `seconds`.

    `process_id` is None behind a pooler. The backend is then found by the statement's text, and a
    blocker is named only if it is unambiguous. `transactions_by_pid` has this process's
    transactions.
    """
    text = _shorten(statement)
    running = f"{name} was still running `{text}`"
    condition = f"pid = {process_id}" if process_id else _match_by_text(statement)
    try:
        async with asyncio.timeout(seconds):
            holders = await _describe_blockers(execute, condition, transactions_by_pid)
    except TimeoutError:
        return f"{running}, and the cause could not be read in time"
    except TransactionError as error:
        return f"{running} ({error})"
    if not holders or (process_id is None and len(holders) > 1):
        return running
    return (
        f"{name} waited for a lock in `{text}`, held by "
        f"{' and '.join(holders[:MAX_LISTED_HOLDERS])}"
    )


async def _describe_blockers(
    execute: Execute, condition: str, transactions_by_pid: Mapping[str, TransactionId]
) -> list[str]:
    roots = await _fetch_rows(execute, _ROOT_BLOCKERS, condition)
    blockers = [_describe_session(transactions_by_pid, *row) for row in roots if row[0] != "0"]
    if len(blockers) < len(roots):
        branches = await _fetch_rows(execute, _PREPARED_BLOCKERS, condition)
        blockers += [
            _describe_prepared(gid, age) for gid, age, *modes in branches if _modes_conflict(*modes)
        ]
    return blockers


async def _fetch_rows(execute: Execute, query: str, condition: str) -> list[list[str]]:
    reply = await execute(query.format(which=condition).encode())
    return [["" if value is None else value for value in row] for row in reply.rows]


def _match_by_text(statement: str) -> str:
    start = re.split(r"[%$]", statement, maxsplit=1)[0][:1000]
    return (
        "usename = session_user AND wait_event_type = 'Lock' AND pid <> pg_backend_pid() "
        f"AND starts_with(query, {Literal(start).as_string(None)})"
    )


def _describe_session(
    transactions_by_pid: Mapping[str, TransactionId],
    pid: str,
    application: str,
    state: str,
    seconds: str,
    query: str,
) -> str:
    details = (
        [f"transaction {transactions_by_pid[pid]} of this process"]
        if pid in transactions_by_pid
        else []
    )
    if application:
        details.append(f"application {one_line(application)}")
    if state:
        details += [f"{state}, begun {seconds or 0} s ago", f"last statement `{_shorten(query)}`"]
    else:
        details.append(_HIDDEN_NOTE)
    return f"session {pid} ({'; '.join(details)})"


def _describe_prepared(gid: str, seconds: str) -> str:
    xid = Xid.parse(gid)
    if xid is None:
        return (
            f"the prepared transaction {gid!r}, {seconds} s old, which only COMMIT PREPARED or "
            "ROLLBACK PREPARED ends"
        )
    return (
        f"transaction {xid.transaction}, prepared {seconds} s ago as {gid!r}: `syncpoint show "
        f"{xid.transaction}` shows why it has not ended"
    )
