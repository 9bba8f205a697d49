"""One acceptor database, which executes requests as SQL over a write and a read session."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.paxos.proposer import joins_from
from syncpoint.coordinator.paxos.requests import (
    Accept,
    Append,
    Believe,
    Confirm,
    Found,
    Held,
    Join,
    Look,
    Open,
    Promise,
    Read,
    Request,
    Row,
    Seen,
    Start,
    State,
    Verify,
    Written,
)
from syncpoint.coordinator.paxos.statements import PAGE, New, Statements
from syncpoint.coordinator.postgresql.client import snapshot_of
from syncpoint.coordinator.postgresql.place import PostgreSQLPlace
from syncpoint.coordinator.postgresql.session import Rows, Session, TryAgain
from syncpoint.coordinator.stores.operations import Compare, Conditional, Performed, Register
from syncpoint.coordinator.stores.operations import Written as Done
from syncpoint.coordinator.stores.snapshot import touched

REQUEST_SECONDS = 1.5
"""Request timeout. A primary that does not respond within it is replaced."""
COPY_SECONDS = 10.0
"""Timeout for one page when the log is copied."""
REST_SECONDS = 0.2
"""Delay before reconnecting to an unreachable database."""
NOTE_SECONDS = 0.5
WAITING_MOST = 16
"""A database that falls further behind rejoins the ballot later."""

BYTES_A_SECOND = 10_000_000
"""Assumed throughput, by which the timeout of a long message is extended."""


class Line:
    """A database session that serves one request at a time, in FIFO order, and reconnects."""

    def __init__(self, url: PostgreSQLPlace, init_sql: str) -> None:
        self._place = url
        self._hello = init_sql
        self._turn = asyncio.Lock()
        self._waiting = 0
        self._session: Session | None = None
        self._rests_until = 0.0
        self._failure: Exception = LogUnavailable("")
        self._is_closed = False

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Session]:
        """Borrow the session. An error in the block closes it, which rolls back its transaction."""
        if self._waiting >= WAITING_MOST:
            raise LogUnavailable(f"{self._place} is slower than the others")
        self._waiting += 1
        try:
            async with self._turn:
                session = await self._connected()
                try:
                    yield session
                except TryAgain:  # already rolled back
                    raise
                except BaseException:
                    session.close()
                    raise
        finally:
            self._waiting -= 1

    async def _connected(self) -> Session:
        clock = asyncio.get_running_loop().time
        if self._is_closed:
            raise LogUnavailable(f"{self._place} is not open")
        if self._session is not None and self._session.is_usable:
            return self._session
        self._drop()
        if clock() < self._rests_until:
            raise type(self._failure)(str(self._failure))
        try:
            self._session = await Session.open(self._place, REQUEST_SECONDS)
            # The server may have been replaced or have crashed since the last session.
            await self._session.ask(self._hello, REQUEST_SECONDS)
        except BaseException as error:
            is_logged_in = self._session is not None
            self._drop()
            if isinstance(error, LogUnavailable) or (
                isinstance(error, ConfigurationError) and not is_logged_in
            ):
                self._rests_until, self._failure = clock() + REST_SECONDS, error
            raise
        return self._session

    def _drop(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.close()

    def close(self) -> None:
        self._is_closed = True
        self._drop()


class Database:
    """One database of the log. A failed request returns None, and `failure` holds its error."""

    def __init__(self, url: PostgreSQLPlace) -> None:
        self.place = url
        self.failure: Exception | None = None
        self._statements = Statements(url.schema)
        init_sql = self._statements.look()
        self._writing, self._reading = Line(url, init_sql), Line(url, init_sql)
        self._noted = float("-inf")

    def close(self) -> None:
        self._writing.close()
        self._reading.close()

    async def do(self, request: Request, primary: Database | None = None) -> Any:
        """Execute a request. For `JoinBallot`, `primary` is the database to copy from."""
        try:
            response = await self._do(request, primary)
        except TryAgain:
            self.failure = LogUnavailable(
                f"{self.place}: repeated conflicts with concurrent writers"
            )
            return None
        except (LogUnavailable, ConfigurationError) as error:
            self.failure = error
            return None
        self.failure = None
        return response

    async def _do(self, request: Request, primary: Database | None) -> Any:
        sql = self._statements
        match request:
            case Look():
                *_, rows, notes = await self._ask(self._reading, sql.look())
                return _state(rows, notes)
            case Read():
                return await self._read(request)
            case Confirm(ballot):
                return _held(await self._ask(self._reading, sql.confirm(ballot)))
            case Append():
                return await self._append(request)
            case Accept():
                return _held(await self._ask(self._writing, sql.accept(self._noting(request))))
            case Join():
                assert primary is not None
                return await self._join(request, primary)
            case Found(members):
                ((is_member,),) = (await self._ask(self._writing, sql.found(members)))[-1]
                return is_member
            case Believe(nonce):
                return _state((await self._ask(self._writing, sql.believe(nonce)))[-1])
            case Verify(held):
                *_, rows, notes = await self._ask(self._writing, sql.verify(held))
                return _state(rows, notes)
            case Promise(ballot):
                return _state((await self._ask(self._writing, sql.promise(ballot)))[-1])
            case Start():
                return _state((await self._ask(self._writing, sql.start(request)))[-1])
            case Open(ballot):
                return _state((await self._ask(self._writing, sql.open(ballot)))[-1])

    async def _ask(self, channel: Line, message: str) -> list[Rows]:
        async with channel.session() as session:
            return await session.ask(message, _seconds(message))

    def _noting(self, request: Any) -> Any:
        """Strip a request's notes so that they are sent at most twice a second.

        That is often enough, because any backup is older.
        """
        now = asyncio.get_running_loop().time()
        if now - self._noted < NOTE_SECONDS:
            return msgspec.structs.replace(request, notes=())
        self._noted = now
        return request

    async def _read(self, read: Read) -> Seen | None:
        access = touched(Conditional(then=read.work))
        (rows,) = await self._ask(self._reading, self._statements.read(read.ballot, access))
        last = next((row[3] for row in rows if row[0] == _PRIMARY), None)
        if last is None:
            return None
        snapshot = snapshot_of(access, [row for row in rows if row[0] != _PRIMARY])
        return Seen(last, [snapshot.perform(txn, 0) for txn in read.work])

    async def _append(self, append: Append) -> Written | None:
        txns: Sequence[Conditional] = append.work
        append, sql = self._noting(append), self._statements
        if len(txns) == 1 and txns[0].compares:
            puts = [put for put in txns[0].then if isinstance(put, Register)]
            if puts and len(puts) == len(txns[0].then):
                is_done, written = await self._register(append, txns[0].compares, puts)
                if is_done:
                    return written
        access = touched(Conditional(then=tuple(txns))) if txns else None
        async with self._writing.session() as session:
            reserved, *rest = await session.ask(
                sql.reserve(append, len(txns), access), REQUEST_SECONDS
            )
            if not reserved:
                await session.ask("ROLLBACK", REQUEST_SECONDS)
                return None
            ((last, trimmed),) = reserved
            rows: list[Row] = []
            results: list[Performed] = []
            if access is not None:
                snapshot = snapshot_of(access, rest[0])
                for slot, txn in enumerate(txns, last - len(txns) + 1):
                    snapshot.changed.clear()
                    results.append(snapshot.perform(txn, slot))
                    rows += [
                        Row(key.hex(), slot, pair.created, pair.value.hex())
                        if pair is not None
                        else Row(key.hex(), slot, slot, None)
                        for key, pair in snapshot.changed.items()
                    ]
            message = sql.append(append, last - len(txns), rows)
            above, *_ = await session.ask(message, _seconds(message))
        return Written(append.known, last, trimmed, [*_rows(above), *rows], results)

    async def _register(
        self, append: Append, compares: Sequence[Compare], puts: Sequence[Register]
    ) -> tuple[bool, Written | None]:
        """Try the fast path for write-once keys, and return (handled, result).

        `handled` is False if a comparison failed, so that the `otherwise` branch must run.
        """
        rows = [
            New(put.key.hex(), put.value.hex(), put.beside.hex(), put.rest.hex() or None)
            for put in puts
        ]
        message = self._statements.register(append, compares, rows)
        reserved, inserted, above, *_ = await self._ask(self._writing, message)
        if not reserved:
            return True, None
        if not inserted:
            return False, None
        ((slot, trimmed),) = reserved
        keys = {key for _, key in inserted}
        written = _rows(above)
        for put in rows:
            if put.key in keys:
                written.append(Row(put.key, slot, slot, put.value))
                if put.rest:
                    written.append(Row(put.beside, slot, slot, put.rest))
        created, existed = Performed(True, (Done(),)), Performed(False, ())
        results = tuple(created if put.key in keys else existed for put in rows)
        response = [Performed(True, results, slot)]
        return True, Written(append.known, slot, trimmed, written, response)

    async def _join(self, join: Join, primary: Database) -> Held | None:
        """Copy the primary's current log, starting after the slots that both are known to have."""
        sql = self._statements
        target = await Session.open(self.place, REQUEST_SECONDS)
        try:
            target_state = _state(*(await target.ask(sql.lock(), REQUEST_SECONDS))[-2:])
            source = await Session.open(primary.place, REQUEST_SECONDS)
            try:
                source_state = _state(
                    (await source.ask(sql.primary(join.ballot), REQUEST_SECONDS))[-1]
                )
                known = (
                    joins_from(target_state, source_state)
                    if target_state and source_state
                    else None
                )
                if known is None or source_state is None:
                    return None
                await target.ask(sql.drop(known), COPY_SECONDS)
                slot, key = known + 1, ""
                while True:
                    (page,) = await source.ask(sql.page(slot, key), COPY_SECONDS)
                    await target.ask(sql.insert(list(_rows(page))), COPY_SECONDS)
                    if len(page) < PAGE:
                        break
                    key, slot, *_ = page[-1]
            finally:
                source.close()
            return _held(await target.ask(sql.join(source_state, is_whole=not known), COPY_SECONDS))
        finally:
            target.close()

    async def trim(self) -> bool:
        """Delete one batch of obsolete rows, and return whether more remain."""
        *_, ((is_more,),) = await self._ask(self._writing, self._statements.trim())
        return bool(is_more)


_PRIMARY = -3


def _seconds(message: str) -> float:
    return REQUEST_SECONDS + len(message) / BYTES_A_SECOND


def _state(rows: Rows, notes: Rows = ()) -> State | None:
    if not rows:
        return None
    positions = {str(note[0]): Held(*note) for note in notes}
    return msgspec.convert((*rows[0], positions), State)


def _held(results: list[Rows]) -> Held | None:
    rows = next((rows for rows in reversed(results) if rows and len(rows[0]) == 3), ())
    return Held(*rows[0]) if rows else None


def _rows(rows: Rows) -> list[Row]:
    return [Row(*row) for row in rows]
