"""Detect a service call that reads a table which an earlier call of its transaction has written.

Each call has its own database transaction, so it cannot see the writes of the others. A called
service collects its `CallTables` and returns them with its votes. The caller compares them in a
`CallHistory`, because only it knows all calls, their order, and which responses were lost.

Calls are ordered by their start. A call that misses the writes of a later one has the same result
as if they had run in turn.

An UPDATE or DELETE is no read, so that calls can change different rows. But one that finds no row
is compared with the earlier inserts. Both are listed under their database's digest plus `NEW_ROWS`.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from ..model import BranchId

Tables = Mapping[str, Sequence[str]]
"""The names of tables, by a digest of their database's identity."""

ANY_TABLE = "*"
"""Represents tables whose names are too many to send."""
NEW_ROWS = "+"
MAX_NAMES_LENGTH = 800
"""The limit for the reads and for the writes, so that both fit in nginx's 4 KiB of headers."""
READER_TIMEOUT = 1.0


class TableSet:
    """A set of tables in several databases."""

    def __init__(self) -> None:
        self._names: dict[str, set[str]] = {}

    def add(self, identity: str, names: Iterable[str], suffix: str = "") -> None:
        """Add tables of the database with `identity`, except for Syncpoint's own."""
        database = hashlib.sha256(identity.encode()).hexdigest()[:8] + suffix
        own = [name for name in names if not name.rpartition(".")[2].startswith("syncpoint_")]
        self.update({database: own})

    def update(self, tables: Tables) -> None:
        for database, names in tables.items():
            if names:
                self._names.setdefault(database, set()).update(names)

    def summarize(self) -> dict[str, list[str]]:
        """Return the tables, with `ANY_TABLE` for the databases whose names exceed the limit."""
        summary: dict[str, list[str]] = {}
        remaining = MAX_NAMES_LENGTH
        for database, names in sorted(
            self._names.items(), key=lambda item: (item[0].endswith(NEW_ROWS), len(item[1]))
        ):
            length = sum(len(name.encode()) + len('"",') for name in names)
            if length > remaining:
                summary[database] = [ANY_TABLE]
            else:
                summary[database] = sorted(names)
                remaining -= length
        return summary


class CallTables:
    """The tables that one incoming call has used. Its branches add them before they vote."""

    def __init__(self) -> None:
        self.follows_call = False
        """True if another call of the transaction began earlier. Only then do reads matter."""
        self.is_independent = False
        """True if the endpoint has declared that it need not see the writes of earlier calls."""
        self.reads = TableSet()
        self.downstream_reads = TableSet()
        """The reads of the services that it has called, which make their own declarations."""
        self.hidden_reads = TableSet()
        """What a failed call may have read, also downstream, where a database cannot list it.

        They count only for a declared refusal. Otherwise they would hide the cause of the abort.
        """
        self.writes = TableSet()
        self.unchanged_branches: set[BranchId] = set()
        """The branches that prepare although they have no writes, including downstream ones."""
        self.readers: list[Callable[[], Awaitable[None]]] = []
        """Each adds the reads of a branch that will roll back, and so does not vote."""
        self.reload_checks: dict[str, Callable[[], bool]] = {}
        """An ORM's implementation of `is_reloading`, by participant."""

    @property
    def needs_reads(self) -> bool:
        return self.follows_call and not self.is_independent

    def is_reloading(self, participant: str) -> bool:
        """Return True if, since its reads were noted, a branch has only reloaded its new rows."""
        check = self.reload_checks.get(participant)
        return check is not None and check()

    async def collect_reads(self) -> None:
        """Find the reads of a failed call before its rollback, since they may explain it."""
        if self.needs_reads and self.readers:
            try:
                async with asyncio.timeout(READER_TIMEOUT):
                    await asyncio.gather(*(read() for read in self.readers))
            except TimeoutError:
                return  # the readers have added to `hidden_reads`

    def summarize_reads(self) -> dict[str, list[str]]:
        """Return the reads that the caller must compare with the writes of earlier calls."""
        reads = TableSet()
        if self.follows_call:
            reads.update(self.downstream_reads.summarize())
        if self.needs_reads:
            reads.update(self.reads.summarize())
        return reads.summarize()


class CallHistory:
    """The tables that a transaction's outgoing calls have used, in any order of responses."""

    def __init__(self) -> None:
        self._positions: dict[str, tuple[int, str]] = {}
        """The number and URL of each call, by its id."""
        self._first_writers: dict[str, dict[str, tuple[int, str]]] = {}
        self._last_readers: dict[str, dict[str, tuple[int, str]]] = {}

    def begin(self, call: str, url: str) -> bool:
        """Register a call, and return True if another one began earlier."""
        self._positions[call] = len(self._positions), url
        return len(self._positions) > 1

    def record(self, call: str, reads: Tables, writes: Tables) -> str:
        """Add a call's tables. Return why the transaction must abort, or ""."""
        position = self._positions[call]
        for database, names in writes.items():
            writers = self._first_writers.setdefault(database, {})
            for name in names:
                writers[name] = min(position, writers.get(name, position))
        for database, names in reads.items():
            readers = self._last_readers.setdefault(database, {})
            for name in names:
                readers[name] = max(position, readers.get(name, position))
        for database in {*reads, *writes}:
            for read, reader in self._last_readers.get(database, {}).items():
                for written, writer in self._first_writers.get(database, {}).items():
                    if writer < reader and _may_be_same_table(read, written):
                        return _explain(database, read, reader[1], written, writer[1])
        return ""


def _may_be_same_table(read: str, written: str) -> bool:
    if read == written or ANY_TABLE in (read, written):
        return True
    # A hidden read has no schema, and is in lower case without quotes.
    return read == written.replace('"', "").lower().partition(".")[2]


def _explain(database: str, read: str, reader: str, written: str, writer: str) -> str:
    table = written if read == ANY_TABLE else read
    subject = "a table" if table == ANY_TABLE else f"table {table}"
    if database.endswith(NEW_ROWS):
        problem = f"found no row to update or delete in {subject}, after an earlier call's insert"
    elif read == written != ANY_TABLE:
        problem = f"read table {read}, which an earlier call has written"
    else:
        problem = f"may have read {subject} after an earlier call wrote it"
    # The URLs come last, because a called service shortens its reason.
    return (
        f"a call {problem}, and calls do not see each other's writes: do this work in one call, or "
        "call syncpoint.http.declare_calls_independent() in the endpoint that reads, if its result "
        f"does not depend on those writes (read in {reader}, written in {writer})"
    )
