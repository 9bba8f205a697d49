"""Read InnoDB's lock waits for deadlock detection.

Both servers serve `innodb_trx`, and MariaDB also its waits, from one cache, which is refreshed only
after 100 ms without a reader. MySQL's live `data_lock_waits` needs that table too, because its own
thread ids name the session that made an implicit lock explicit, rather than the lock's owner.

A result therefore counts only if it lists the statement that read it. A single reader pauses
between its reads. Several read at the same ticks of the server's clock, and share each refresh.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from pymysql.constants import ER

from syncpoint.adapter import LockWait, TransactionId, _mask_literals

from .drivers import Rows, ServerSession
from .errors import ServerError
from .sql import format_lock_name

if TYPE_CHECKING:
    from .database import MySQLDatabase
    from .recovery import BranchRecovery

ACCESS_DENIED = (ER.SPECIFIC_ACCESS_DENIED_ERROR, ER.TABLEACCESS_DENIED_ERROR)
PAUSE_SECONDS = 0.102
TICK_SECONDS = 0.15
"""Leaves the readers 50 ms to finish. Processes of every release must use the same value."""
RECHECK_SECONDS = 30.0
"""How long a reader assumes that a grant is still missing, or that other readers are active."""
_READER = "SELECT 'syncpoint-waits:"
_BEGIN = (  # `innodb_trx` lists only the sessions that have begun a transaction
    "SET group_concat_max_len = 1048576",
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
    "START TRANSACTION WITH CONSISTENT SNAPSHOT",
)
_TRANSACTIONS = """
SELECT 'transaction', trx_id, trx_mysql_thread_id, trx_requested_lock_id, trx_wait_started,
CAST(left(trx_query, 200) AS BINARY) FROM information_schema.innodb_trx
WHERE trx_lock_structs > 0 OR trx_query LIKE 'SELECT _syncpoint-waits:%'"""
_WAITS = "SELECT 'wait', {0}, group_concat(DISTINCT {1}), '', '', '' FROM {2} GROUP BY {0}"
_MARIADB_WAITS = "requested_lock_id", "blocking_trx_id", "information_schema.innodb_lock_waits"
_MYSQL_WAITS = (
    "requesting_engine_lock_id",
    "blocking_engine_transaction_id",
    "performance_schema.data_lock_waits",
)
_MARKER_LOCKS = """
SELECT engine_transaction_id, lock_data FROM performance_schema.data_locks
WHERE object_name = 'syncpoint_marker' AND lock_mode = 'X,REC_NOT_GAP'
AND lock_status = 'GRANTED' AND lock_data IS NOT NULL"""
_DETACHED = "0"
"""The session id of a prepared transaction that has no session."""


class LockWaitReader:
    """Reads the lock waits on the server of one database, on one control session at a time."""

    def __init__(self, database: MySQLDatabase, recovery: BranchRecovery) -> None:
        self._database = database
        self._recovery = recovery
        self._lock = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        now = self._loop.time()
        self._paused_until = now
        self._shared_until = now
        self._hidden_until = now
        self._detached: dict[str, TransactionId | None] = {}
        """The blockers without a session at the latest read, by InnoDB's transaction id."""

    async def read(self, sessions: Collection[str]) -> list[LockWait]:
        """See `LockWaitReporter.read_lock_waits`."""
        async with self._lock:
            try:
                waits = await self._read_all() if self._loop.time() >= self._hidden_until else {}
            except ServerError as error:
                if error.code not in ACCESS_DENIED:
                    raise
                waits = {}
                self._hidden_until = self._loop.time() + RECHECK_SECONDS
        found = [waits.pop(session) for session in sessions if session in waits]
        for wait in found:  # the list grows
            found.extend(waits.pop(session) for session in wait.sessions if session in waits)
        return found

    async def _read_all(self) -> dict[str, LockWait]:
        # Read first: a session that has moved on then names a finished transaction, not a live one.
        attached = await self._find_attached()
        rows = await self._read_snapshot() or await self._read_snapshot()
        transactions = [row[1:] for row in rows if row[0] == "transaction"]
        blockers = {row[1]: row[2].split(",") for row in rows if row[0] == "wait"}
        owners: dict[str, str] = {}
        for trx, session, _, _, statement in transactions:
            if not statement.startswith(_READER):  # MariaDB gives all read-only ones the id 0
                owners[trx] = "" if trx in owners else session
        blocking = set[str]().union(*blockers.values())
        await self._identify_detached({trx for trx in blocking if owners.get(trx) == _DETACHED})
        waits = {}
        name = self._database.name_session
        for trx, session, lock, since, statement in transactions:
            sessions = []
            prepared = []
            for blocker in blockers.get(lock, ()):
                owner = owners.get(blocker, "")
                if transaction := self._detached.get(blocker) or attached.get(owner):
                    prepared.append(transaction)
                elif owner not in ("", _DETACHED, session):
                    sessions.append(name(owner))
            if sessions or prepared:
                text = _mask_literals(statement, is_mysql=True)
                waits[name(session)] = LockWait(
                    name(session), (*sessions,), (*prepared,), text, f"{trx} {lock} {since}"
                )
        return waits

    async def _read_snapshot(self) -> Rows:
        """Return the transactions and their waits, or nothing if the server's cache is stale."""
        delay = "0"
        if self._loop.time() < self._shared_until:
            delay = f"{TICK_SECONDS} - unix_timestamp(now(6)) % {TICK_SECONDS}"
        own = f"{_READER}{secrets.token_hex(8)}'"
        waits = _WAITS.format(*(_MARIADB_WAITS if self._database.is_mariadb else _MYSQL_WAITS))
        # The server sleeps within the statement, so that a slow client cannot miss the tick.
        query = f"{own}, sleep({delay}), '', '', '', '' UNION ALL {_TRANSACTIONS} UNION ALL {waits}"
        rows = await self._database.run(partial(self._run_listed, query, pause=delay == "0"))
        readers = [row[-1].startswith(own) for row in rows if row[-1].startswith(_READER)]
        if readers != [True]:
            self._shared_until = self._loop.time() + RECHECK_SECONDS
        return rows if any(readers) else []

    async def _run_listed(self, query: str, session: ServerSession, *, pause: bool) -> Rows:
        try:
            await session.execute(*_BEGIN)
            await asyncio.sleep(self._paused_until - self._loop.time() if pause else 0)
            rows = await session.execute(query)
            self._paused_until = self._loop.time() + PAUSE_SECONDS
            await session.execute("COMMIT AND NO CHAIN NO RELEASE")
        except BaseException:
            session.close()  # it is in a transaction, and would not notice a new global privilege
            raise
        return rows

    async def _find_attached(self) -> Mapping[str, TransactionId]:
        """Return the transactions of the prepared branches, by the sessions that prepared them."""
        if not (xids := await self._recovery.list_prepared()):
            return {}
        owners = ", ".join(f"IS_USED_LOCK({format_lock_name(xid)})" for xid in xids)
        (row,) = await self._database.query(f"SELECT {owners}")
        return {owner: xid.transaction for owner, xid in zip(row, xids, strict=True) if owner}

    async def _identify_detached(self, blockers: set[str]) -> None:
        """Update `_detached`. MySQL detaches a prepared branch, which still locks its marker."""
        database = self._database
        known = self._detached
        # Listing all locks is expensive, and most prepared branches end before the next read.
        has_lasted = any(trx in known and not known[trx] for trx in blockers)
        if (
            has_lasted
            and not database.is_mariadb
            and (xids := await self._recovery.list_prepared())
        ):
            with suppress(ServerError):  # the other waits are still useful
                rows = await database.query(database.markers.format_probe(xids), _MARKER_LOCKS)
                known |= {
                    trx: x.transaction for trx, key in rows for x in xids if x.transaction in key
                }
        self._detached = {trx: known.get(trx) for trx in blockers}
