"""One acceptor database, which executes requests as SQL over a write and a read session.

An *acceptor* is one of the three or five PostgreSQL databases of a Paxos log. `client` sends it the
requests that `messages` defines.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from typing import Any

import msgspec

from ...errors import ConfigurationError, LogUnavailable
from ...runtime.scheduling import IdleTimeout, get_deadline_timer
from ..evaluation import collect_access_set
from ..operations import Compare, KVTransaction, KVTransactionResult, PutIfAbsent, PutResult
from ..postgresql.client import build_snapshot
from ..postgresql.session import Rows, SessionConnector, StoreSession, TransactionConflict
from ..postgresql.url import PostgresURL
from .messages import (
    Accept,
    AcceptorRequest,
    AcceptorState,
    Append,
    AppendResult,
    Bootstrap,
    ConfirmBallot,
    EntryRow,
    GetState,
    JoinBallot,
    LogPosition,
    OpenBallot,
    PrimaryRead,
    PrimaryReadResult,
    Promise,
    RestoreVote,
    StartBallot,
    Verify,
)
from .proposer import retained_slot
from .sql import COPY_PAGE_ROWS, AcceptorSQL, PutIfAbsentRow

REQUEST_SECONDS = 1.5
"""Request timeout. A primary that does not respond within it is replaced."""
COPY_SECONDS = 10.0
"""Timeout for one page when the log is copied."""
RECONNECT_DELAY_SECONDS = 0.2
"""Delay before reconnecting to an unreachable database."""
NOTE_INTERVAL_SECONDS = 0.5
MAX_QUEUED_REQUESTS = 16
"""A database that falls further behind rejoins the ballot later."""

BYTES_PER_SECOND = 10_000_000
"""Assumed throughput, by which the timeout of a long message is extended."""


class Acceptor:
    """One database of the log. A failed request returns None, and `failure` holds its error."""

    def __init__(self, url: PostgresURL) -> None:
        self.url = url
        self.failure: Exception | None = None
        self._statements = AcceptorSQL(url.schema)
        init_sql = self._statements.get_state()
        self._writing = SerialSession(url, init_sql)
        self._reading = SerialSession(url, init_sql)
        self._copying = SessionConnector(url)
        self._notes_sent_at = float("-inf")

    def close(self) -> None:
        self._writing.close()
        self._reading.close()
        self._copying.reset()

    def list_connections(self) -> list[str]:
        """Return the names of the open sessions that have one."""
        return [session.name for session in (self._writing, self._reading) if session.name]

    async def execute(self, request: AcceptorRequest, primary: Acceptor | None = None) -> Any:
        """Execute a request. For `JoinBallot`, `primary` is the database to copy from."""
        try:
            response = await self._dispatch(request, primary)
        except TransactionConflict:
            self.failure = LogUnavailable(f"{self.url}: repeated conflicts with concurrent writers")
            return None
        except (LogUnavailable, ConfigurationError) as error:
            self.failure = error
            return None
        self.failure = None
        return response

    async def _dispatch(self, request: AcceptorRequest, primary: Acceptor | None) -> Any:
        sql = self._statements
        match request:
            case GetState():
                *_, rows, notes = await self._query(self._reading, sql.get_state())
                return _parse_state(rows, notes)
            case PrimaryRead(ballot, str(query)):
                primary_rows, rows = await self._query(self._reading, sql.select(ballot, query))
                return PrimaryReadResult(primary_rows[0][0], rows) if primary_rows else None
            case PrimaryRead():
                return await self._read(request)
            case ConfirmBallot(ballot):
                return _parse_position(await self._query(self._reading, sql.confirm(ballot)))
            case Append():
                return await self._append(request)
            case Accept():
                return _parse_position(
                    await self._query(self._writing, sql.accept(self._throttle_notes(request)))
                )
            case JoinBallot():
                assert primary is not None
                return await self._join(request, primary)
            case Bootstrap(members):
                ((is_member,),) = (await self._query(self._writing, sql.bootstrap(members)))[-1]
                return is_member
            case RestoreVote(nonce):
                return _parse_state((await self._query(self._writing, sql.restore_vote(nonce)))[-1])
            case Verify(held):
                *_, rows, notes = await self._query(self._writing, sql.verify(held))
                return _parse_state(rows, notes)
            case Promise(ballot):
                return _parse_state((await self._query(self._writing, sql.promise(ballot)))[-1])
            case StartBallot():
                return _parse_state((await self._query(self._writing, sql.start(request)))[-1])
            case OpenBallot(ballot):
                return _parse_state((await self._query(self._writing, sql.open(ballot)))[-1])

    async def _query(self, channel: SerialSession, message: str) -> list[Rows]:
        async with channel.session() as session:
            return await session.query(message, _request_timeout(message))

    def _throttle_notes(self, request: Any) -> Any:
        """Strip a request's notes so that they are sent at most twice a second.

        Notes reveal a restore from a backup, and any backup is older than half a second.
        """
        now = asyncio.get_running_loop().time()
        if now - self._notes_sent_at < NOTE_INTERVAL_SECONDS:
            return msgspec.structs.replace(request, notes=())
        self._notes_sent_at = now
        return request

    async def _read(self, read: PrimaryRead) -> PrimaryReadResult | None:
        access = collect_access_set(KVTransaction(then=read.work))
        (rows,) = await self._query(self._reading, self._statements.read(read.ballot, access))
        last = next((row[3] for row in rows if row[0] == _PRIMARY_ROW), None)
        if last is None:
            return None
        snapshot = build_snapshot(access, [row for row in rows if row[0] != _PRIMARY_ROW])
        return PrimaryReadResult(last, [snapshot.perform(txn, 0) for txn in read.work])

    async def _append(self, append: Append) -> AppendResult | None:
        txns: Sequence[KVTransaction] = append.work
        append = self._throttle_notes(append)
        sql = self._statements
        if len(txns) == 1 and txns[0].compares:
            puts = [put for put in txns[0].then if isinstance(put, PutIfAbsent)]
            if puts and len(puts) == len(txns[0].then):
                is_done, written = await self._put_if_absent(append, txns[0].compares, puts)
                if is_done:
                    return written
        access = collect_access_set(KVTransaction(then=tuple(txns))) if txns else None
        async with self._writing.session() as session:
            reserved, *rest = await session.query(
                sql.reserve(append, len(txns), access), REQUEST_SECONDS
            )
            if not reserved:
                await session.query("ROLLBACK", REQUEST_SECONDS)
                return None
            ((last, trimmed),) = reserved
            rows: list[EntryRow] = []
            results: list[KVTransactionResult] = []
            if access is not None:
                snapshot = build_snapshot(access, rest[0])
                for slot, txn in enumerate(txns, last - len(txns) + 1):
                    snapshot.changed.clear()
                    results.append(snapshot.perform(txn, slot))
                    rows += [
                        EntryRow(key.hex(), slot, pair.created, pair.value.hex())
                        if pair is not None
                        else EntryRow(key.hex(), slot, slot, None)
                        for key, pair in snapshot.changed.items()
                    ]
            message = sql.append(append, last - len(txns), rows)
            above, *_ = await session.query(message, _request_timeout(message))
        return AppendResult(append.known, last, trimmed, [*_parse_rows(above), *rows], results)

    async def _put_if_absent(
        self, append: Append, compares: Sequence[Compare], puts: Sequence[PutIfAbsent]
    ) -> tuple[bool, AppendResult | None]:
        """Try the fast path for write-once keys, and return (handled, result).

        `handled` is False if a comparison failed, so that the `otherwise` branch must run.
        """
        rows = [
            PutIfAbsentRow(
                put.key.hex(), put.value.hex(), put.extra_key.hex(), put.extra_value.hex() or None
            )
            for put in puts
        ]
        message = self._statements.put_if_absent(append, compares, rows)
        reserved, inserted, above, *_ = await self._query(self._writing, message)
        if not reserved:
            return True, None
        if not inserted:
            return False, None
        ((slot, trimmed),) = reserved
        keys = {key for _, key in inserted}
        written = _parse_rows(above)
        for put in rows:
            if put.key in keys:
                written.append(EntryRow(put.key, slot, slot, put.value))
                if put.extra_value:
                    written.append(EntryRow(put.extra_key, slot, slot, put.extra_value))
        created = KVTransactionResult(True, (PutResult(),))
        existed = KVTransactionResult(False, ())
        results = tuple(created if put.key in keys else existed for put in rows)
        response = [KVTransactionResult(True, results, slot)]
        return True, AppendResult(append.known, slot, trimmed, written, response)

    async def _join(self, join: JoinBallot, primary: Acceptor) -> LogPosition | None:
        """Copy the primary's current log, starting after the slots that both are known to have."""
        sql = self._statements
        with closing(await self._copying.open(REQUEST_SECONDS)) as target:
            with closing(await primary._copying.open(REQUEST_SECONDS)) as source:
                target_state = _parse_state(*(await target.query(sql.lock(), REQUEST_SECONDS))[-2:])
                source_state = _parse_state(
                    (await source.query(sql.primary(join.ballot), REQUEST_SECONDS))[-1]
                )
                known = (
                    retained_slot(target_state, source_state)
                    if target_state and source_state
                    else None
                )
                if known is None or source_state is None:
                    return None
                await target.query(sql.drop(known), COPY_SECONDS)
                slot = known + 1
                key = ""
                while True:
                    (page,) = await source.query(sql.page(slot, key), COPY_SECONDS)
                    await target.query(sql.insert(list(_parse_rows(page))), COPY_SECONDS)
                    if len(page) < COPY_PAGE_ROWS:
                        break
                    key, slot, *_ = page[-1]
            return _parse_position(
                await target.query(sql.join(source_state, is_whole=not known), COPY_SECONDS)
            )

    async def trim(self) -> bool:
        """Delete one batch of obsolete rows, and return whether more remain."""
        *_, ((is_more,),) = await self._query(self._writing, self._statements.trim())
        return bool(is_more)


class SerialSession:
    """A database session that serves one request at a time, in FIFO order. Opens on demand."""

    def __init__(self, url: PostgresURL, init_sql: str) -> None:
        self._url = url
        self._init_sql = init_sql
        self._connector = SessionConnector(url, self._prepare)
        self._is_logged_in = False
        self._lock = asyncio.Lock()
        self._waiting = 0
        self._session: StoreSession | None = None
        self._idle_timeout = IdleTimeout()
        self._reconnect_at = 0.0
        self._failure: Exception = LogUnavailable("")
        self._is_closed = False

    @asynccontextmanager
    async def session(self) -> AsyncIterator[StoreSession]:
        """Borrow the session. An error in the block closes it, which rolls back its transaction."""
        if self._waiting >= MAX_QUEUED_REQUESTS:
            raise LogUnavailable(f"{self._url} is slower than the others")
        self._waiting += 1
        try:
            async with self._lock:
                session = await self._ensure_connected()
                try:
                    yield session
                except TransactionConflict:  # already rolled back
                    raise
                except BaseException:
                    session.close()
                    raise
        finally:
            self._waiting -= 1
            loop = asyncio.get_running_loop()
            expires_at = loop.time() + self._idle_timeout.seconds
            get_deadline_timer(loop).set(self, expires_at, self._close_if_unused)

    def _close_if_unused(self) -> None:
        if self._session is not None and not self._waiting:
            self._drop()
            self._idle_timeout.note_expiry(asyncio.get_running_loop().time())

    async def _ensure_connected(self) -> StoreSession:
        clock = asyncio.get_running_loop().time
        if self._is_closed:
            raise LogUnavailable(f"{self._url} is not open")
        if self._session is not None and self._session.is_usable:
            return self._session
        self._drop()
        if clock() < self._reconnect_at:
            raise type(self._failure)(str(self._failure))
        self._idle_timeout.note_connect(clock())
        self._is_logged_in = False
        try:
            self._session = await self._connector.open(REQUEST_SECONDS)
        except (LogUnavailable, ConfigurationError) as error:
            if isinstance(error, LogUnavailable) or not self._is_logged_in:
                self._reconnect_at = clock() + RECONNECT_DELAY_SECONDS
                self._failure = error
            raise
        return self._session

    async def _prepare(self, session: StoreSession) -> None:
        self._is_logged_in = True
        # The server may have been replaced or have crashed since the last session.
        await session.query(self._init_sql, REQUEST_SECONDS)
        await session.inspect_backend(REQUEST_SECONDS)

    @property
    def name(self) -> str:
        """The `StoreSession.name` of the open session, or an empty string."""
        return self._session.name if self._session and self._session.is_usable else ""

    def _drop(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.close()

    def close(self) -> None:
        self._is_closed = True
        self._connector.reset()
        self._drop()


_PRIMARY_ROW = -3
"""Marks the row of `AcceptorSQL.read` that holds the primary's last slot."""


def _request_timeout(message: str) -> float:
    return REQUEST_SECONDS + len(message) / BYTES_PER_SECOND


def _parse_state(rows: Rows, notes: Rows = ()) -> AcceptorState | None:
    if not rows:
        return None
    positions = {str(note[0]): LogPosition(*note) for note in notes}
    return msgspec.convert((*rows[0], positions), AcceptorState)


def _parse_position(results: list[Rows]) -> LogPosition | None:
    rows = next((rows for rows in reversed(results) if rows and len(rows[0]) == 3), ())
    return LogPosition(*rows[0]) if rows else None


def _parse_rows(rows: Rows) -> list[EntryRow]:
    return [EntryRow(*row) for row in rows]
