"""SQL for the operations of the decision log. All run synchronously inside a transaction.

`LogState` defines the semantics, and the conformance suite compares the two. `coordinator.log`
defines the horizon and claims. Rows are returned undecoded. The caller decodes them, which shortens
the time under the file lock and confines a decoding error to that caller.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import apsw
import msgspec

from ...errors import ProtocolError
from ...model import (
    BranchId,
    BranchOutcomeKind,
    Claim,
    LogId,
    MemberId,
    SagaStart,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from .. import codec
from ..base import (
    KEY_SPACE,
    PERMANENT_TIMEOUT_MS,
    BelowHorizon,
    ClaimHeld,
    CompletionRecord,
    Incident,
    KeyAttempt,
    KeyState,
    LockNotHeld,
    OperatorDecision,
    RegisteredResource,
)
from ..codec import pack_branches, pack_transaction, unpack_transaction
from ..journal import STEP_CLAIM_SPACE, SagaRun
from ..rows import AWAITED, EncodedProposal, RecordRow, decode_row, is_finished
from ..state import identity_conflict_error, pins_identity
from .journals import SQLiteJournals, pack_run

# Multi-row statements that combine concurrent writes, one statement per table.

MAX_ROWS_PER_STATEMENT = 32
"""Maximum rows per statement. SQLite caches a prepared statement for each row count."""

SQLParameters = Sequence[str | bytes | int | None]
BulkStatement = tuple[str, SQLParameters, int]
"""SQL text, its parameters, and the number of rows that it must change."""


class StartSagaOperation(msgspec.Struct, frozen=True):
    """A `Journal.start_saga` request, which is called with the store or written in bulk."""

    start: SagaStart
    first: bytes | None
    ended_ms: int | None

    def __call__(self, store: SQLiteStore) -> SagaRun:
        return store.journals.start(self.start, self.first, self.ended_ms)


class AppendOperation(msgspec.Struct, frozen=True):
    """A `Journal.append` request. `run` is the packed run id."""

    run: bytes
    number: int
    entry: bytes
    ended_ms: int | None

    def __call__(self, store: SQLiteStore) -> bytes | None:
        return store.journals.append(self.run, self.number, self.entry, self.ended_ms)


class RecordAnswerOperation(msgspec.Struct, frozen=True):
    """A `Log.record_answer` request. `key` is the packed transaction id."""

    key: bytes
    verdict: Verdict

    def __call__(self, store: SQLiteStore) -> Verdict | None:
        return store.record_answer(self.key, self.verdict)


class CompareAndSetOperation(msgspec.Struct, frozen=True):
    """A `Log.exchange` request."""

    name: str
    value: str
    expected: str | None

    def __call__(self, store: SQLiteStore) -> str:
        return store.exchange(self.name, self.value, self.expected)


class BulkPlan(msgspec.Struct, frozen=True):
    """The statements of a batch, and the result of each job if all statements succeed."""

    statements: Sequence[BulkStatement]
    results: Sequence[object]


def plan_bulk_write(operations: Sequence[object]) -> BulkPlan | None:
    """Combine operations into multi-row statements, or return None if one is not supported.

    Each statement releases and reacquires the GIL, which in a busy process costs more than the
    statement. A batch is therefore written optimistically in one transaction. On a conflict,
    `SQLiteStore` runs each operation individually. The event loop prepares the rows, because code
    runs slowly in a thread that is rarely scheduled, like the writer.
    """
    rows: dict[str, list[SQLParameters]] = {}
    results: list[object] = []
    for operation in operations:
        if isinstance(operation, EncodedProposal) and not (operation.sagas or operation.locks):
            _add_record(rows, operation)
            results.append(None)
        elif isinstance(operation, AppendOperation):
            results.append(_add_entry(rows, operation))
        elif isinstance(operation, StartSagaOperation) and not operation.start.due_ms:
            results.append(_add_start(rows, operation))
        elif isinstance(operation, RecordAnswerOperation) and operation.verdict is Verdict.COMMIT:
            rows.setdefault("answer", []).append((operation.key,))
            results.append(operation.verdict)
        elif isinstance(operation, CompareAndSetOperation) and operation.expected is not None:
            rows.setdefault("past", []).append(
                (operation.name, operation.value, operation.expected)
            )
            results.append(operation.value)
        else:
            return None
    statements: list[BulkStatement] = []
    for table, texts in STATEMENTS.items():
        if table in rows:
            statements += _build_statements(texts, rows[table])
    return BulkPlan(statements, results)


class BulkWriter:
    """Executor of multi-row statements. The caller must hold the log's file lock."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._cursor = connection.cursor()

    def write(self, plan: BulkPlan) -> bool:
        """Execute a plan, and return False if its operations must be run individually instead.

        That happens if a row exists, is below the horizon or is out of sequence. Nothing is written
        then, except in a batch of only entries, only last resource outcomes or only metadata. There
        the rows without a conflict may be stored, and running them again returns those stored
        values.
        """
        if len(plan.statements) == 1:  # a single statement is its own transaction
            return self._execute_all(plan.statements)
        self._cursor.execute("SAVEPOINT together")
        succeeded = self._execute_all(plan.statements)
        if not succeeded:
            self._cursor.execute("ROLLBACK TO together")
        self._cursor.execute("RELEASE together")
        return succeeded

    def finish(self, ended: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        """Mark transactions as finished where the given branches are all their pending ones.

        Returns the chunks that did not match completely, whose items must be handled individually.
        """
        unmatched: list[tuple[bytes, bytes]] = []
        for number, statement in enumerate(_build_statements(FINISH, ended)):
            if not self._execute(*statement):
                start = number * MAX_ROWS_PER_STATEMENT
                unmatched += ended[start : start + MAX_ROWS_PER_STATEMENT]
        return unmatched

    def _execute_all(self, statements: Sequence[BulkStatement]) -> bool:
        try:
            return all(self._execute(*statement) for statement in statements)
        except apsw.ConstraintError:
            return False

    def _execute(self, text: str, values: SQLParameters, rows: int) -> bool:
        self._cursor.execute(text, values)
        return self._connection.changes() == rows


def _build_statements(texts: Sequence[str], rows: Sequence[SQLParameters]) -> list[BulkStatement]:
    """Return one statement for every `MAX_ROWS_PER_STATEMENT` rows."""
    statements: list[BulkStatement] = []
    for start in range(0, len(rows), MAX_ROWS_PER_STATEMENT):
        chunk = rows[start : start + MAX_ROWS_PER_STATEMENT]
        statements.append((texts[len(chunk)], list(chain.from_iterable(chunk)), len(chunk)))
    return statements


def _add_record(rows: dict[str, list[SQLParameters]], encoded: EncodedProposal) -> None:
    rows.setdefault("record", []).append(encoded.row)
    for claim in dict.fromkeys(encoded.claims):
        row = (claim.space, claim.key, encoded.id, encoded.attachment)
        rows.setdefault("claim", []).append(row)


def _add_start(rows: dict[str, list[SQLParameters]], operation: StartSagaOperation) -> SagaRun:
    run = pack_run(operation.start.run)
    ended_ms = None if operation.first is None else operation.ended_ms
    saga = (run, operation.start.saga, operation.start.definition, operation.start.body, ended_ms)
    rows.setdefault("saga", []).append(saga)
    if operation.first is None:
        return SagaRun(operation.start)
    rows.setdefault("first entry", []).append((run, operation.first))
    return SagaRun(operation.start, 1, ended_ms)


def _add_entry(rows: dict[str, list[SQLParameters]], operation: AppendOperation) -> bytes:
    rows.setdefault("entry", []).append((operation.run, operation.number, operation.entry))
    if operation.ended_ms is not None:
        rows.setdefault("end", []).append((operation.run, operation.ended_ms))
    return operation.entry


def _expand_template(text: str, columns: int) -> list[str]:
    """Return the statement text for each possible number of rows."""
    row = f"({', '.join('?' * columns)})"
    return [text.format(", ".join([row] * number)) for number in range(MAX_ROWS_PER_STATEMENT + 1)]


STATEMENTS = {
    "record": _expand_template(
        # All or nothing, since this may autocommit: on a rerun, a stored row would look like
        # another proposal's.
        "WITH new AS (VALUES {}) INSERT INTO record SELECT * FROM new "
        "WHERE (SELECT min(column1) FROM new) >= (SELECT horizon FROM log)",
        columns=5,
    ),
    "claim": _expand_template("INSERT INTO claim VALUES {}", columns=4),
    "answer": _expand_template(
        f"UPDATE record SET answer = '{Verdict.COMMIT}', unfinished = unmarked <> x'' "
        f"FROM (VALUES {{}}) AS new WHERE id = new.column1 AND answer = '{AWAITED}'",
        columns=1,
    ),
    "past": _expand_template(
        "UPDATE past SET past = new.column2 FROM (VALUES {}) AS new "
        "WHERE past.name = new.column1 AND past.past = new.column3",
        columns=3,
    ),
    "saga": _expand_template(
        "INSERT INTO saga (run, id, definition, body, ended_ms) VALUES {}",
        columns=5,
    ),
    "first entry": _expand_template(
        "INSERT INTO entry SELECT column1, 0, column2 FROM (VALUES {})",
        columns=2,
    ),
    "entry": _expand_template(
        "INSERT INTO entry SELECT * FROM (VALUES {}) AS new WHERE EXISTS ("
        "SELECT 1 FROM saga WHERE run = new.column1 AND awaits IS NULL AND ended_ms IS NULL"
        ") AND new.column2 = ("
        "SELECT ifnull(max(number) + 1, 0) FROM entry WHERE run = new.column1)",
        columns=3,
    ),
    "end": _expand_template(
        "UPDATE saga SET ended_ms = new.column2 FROM (VALUES {}) AS new WHERE run = new.column1",
        columns=2,
    ),
}
"""Statement texts by table, in execution order: a saga must be inserted before its entries."""

FINISH = _expand_template(
    "UPDATE record SET unmarked = x'', unfinished = unfinished AND answer IS 'awaited' "
    "FROM (VALUES {}) AS ended WHERE id = ended.column1 AND unmarked = ended.column2",
    columns=2,
)


# Individual operations.

LATER_FORMAT = bytes([codec.FORMAT_VERSION + 1])
"""Lower bound of the first byte of records written in a newer format."""

_COLUMNS = (
    "id, CAST(decision AS BLOB), CAST(unmarked AS BLOB), "
    f"CASE WHEN answer IN ('{Verdict.COMMIT}', '{Verdict.ABORT}', '{AWAITED}') THEN answer "
    "WHEN answer IS NOT NULL THEN 'unreadable' END"
)
"""The record columns, normalized so that a flipped bit in a type or text cannot fail a query."""


class SQLiteStore:
    """Access to the tables of a log through one connection, inside its current transaction."""

    def __init__(self, connection: apsw.Connection, log: LogId) -> None:
        self._connection = connection
        self._cursor = connection.cursor()
        self._log = log
        self._horizon = b""
        self.horizon_raised = False
        """True if the current transaction raises the horizon."""
        self.journals = SQLiteJournals(connection)
        self.bulk = BulkWriter(connection)

    def begin(self) -> None:
        """Load the horizon. Must be called at the start of every transaction."""
        self._horizon = self._connection.execute("SELECT horizon FROM log").get
        self.horizon_raised = False

    @property
    def horizon(self) -> TransactionId:
        return unpack_transaction(self._horizon)

    def propose(
        self, encoded: EncodedProposal
    ) -> RecordRow | BelowHorizon | ClaimHeld | LockNotHeld | None:
        """Record a proposal. Return None on success, else the existing row or the rejection."""
        if encoded.involves_keys or encoded.id < self._horizon:
            return self._propose_with_checks(encoded)
        return None if self._insert(encoded) else self._read_existing(encoded.id)

    def _propose_with_checks(
        self, encoded: EncodedProposal
    ) -> RecordRow | BelowHorizon | ClaimHeld | LockNotHeld | None:
        existing = self.read(encoded.id)
        if existing is not None:
            return existing
        if encoded.id < self._horizon:
            return BelowHorizon(self.horizon)
        for claim in encoded.claims:
            holder = self._cursor.execute(
                "SELECT holder FROM claim WHERE space = ? AND key = ?", (claim.space, claim.key)
            ).get
            if holder is not None:
                return ClaimHeld(claim, unpack_transaction(holder))
        conflict = self.journals.find_conflict(encoded.sagas)
        if conflict is not None:
            return conflict
        for lock in encoded.locks:
            current = self._cursor.execute(
                "SELECT id FROM attempt WHERE space = ? AND key = ?", (lock.claim.space, lock.name)
            ).get
            if current != pack_transaction(lock.ticket):
                return LockNotHeld(lock.claim)
        # All checks precede the first write: the batch commits even if this proposal is rejected.
        for claim in dict.fromkeys(encoded.claims):
            self._cursor.execute(
                "INSERT INTO claim VALUES (?, ?, ?, ?)",
                (claim.space, claim.key, encoded.id, encoded.attachment),
            )
        self.journals.begin(encoded.sagas, awaits=encoded.id if encoded.answer == AWAITED else None)
        self._insert(encoded)
        return None

    def _insert(self, encoded: EncodedProposal) -> bool:
        self._cursor.execute(
            "INSERT INTO record VALUES (?, ?, ?, ?, ?) ON CONFLICT DO NOTHING", encoded.row
        )
        return self._connection.changes() == 1

    def _read_existing(self, key: bytes) -> RecordRow:
        row = self.read(key)
        if row is None:
            raise ProtocolError(f"record {key.hex()} was not inserted and does not exist")
        return row

    def record_answer(self, key: bytes, answer: Verdict) -> Verdict | None:
        row = self.read(key)
        if row is None:
            return None
        if row.answer is None:
            raise ProtocolError(f"transaction {unpack_transaction(key)} has no delegated decision")
        if row.answer != AWAITED:
            return Verdict(row.answer)
        unfinished = answer is Verdict.COMMIT and bool(row.pending_branches)
        self._connection.execute(
            "UPDATE record SET answer = ?, unfinished = ? WHERE id = ?",
            (answer.value, unfinished, key),
        )
        if answer is Verdict.ABORT:
            self._connection.execute("DELETE FROM claim WHERE holder = ?", (key,))
        return answer

    def read(self, key: bytes) -> RecordRow | None:
        cursor = self._connection.execute(f"SELECT {_COLUMNS} FROM record WHERE id = ?", (key,))
        row = cursor.get  # exhausts the cursor, which would otherwise block the next checkpoint
        return None if row is None else RecordRow(*row)

    def read_key(self, claim: Claim) -> KeyState:
        key = (claim.space, claim.key)
        current = self._connection.execute(
            "SELECT id, timeout_ms, member FROM attempt WHERE space = ? AND key = ?", key
        ).get
        attempt = None
        if current is not None:
            attempt = KeyAttempt(unpack_transaction(current[0]), current[1], MemberId(current[2]))
        held = self._connection.execute(
            "SELECT holder, attachment, answer FROM claim LEFT JOIN record ON record.id = holder "
            "WHERE space = ? AND key = ?",
            key,
        ).get
        if held is None:
            return KeyState(attempt=attempt)
        holder, attachment, answer = held
        if answer == AWAITED:
            return KeyState(unpack_transaction(holder), attempt=attempt)
        return KeyState(unpack_transaction(holder), True, attachment, attempt)

    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        state = self.read_key(claim)
        current = None if state.attempt is None else state.attempt.transaction
        if state.holder is not None or current != expected:
            return state
        self._connection.execute(
            "INSERT OR REPLACE INTO attempt VALUES (?, ?, ?, ?, ?)",
            (
                claim.space,
                claim.key,
                pack_transaction(attempt.transaction),
                attempt.timeout_ms,
                attempt.member,
            ),
        )
        return KeyState(attempt=attempt)

    def attempts(self, space: str, after: str, limit: int) -> dict[str, KeyAttempt]:
        rows = self._connection.execute(
            "SELECT key, id, timeout_ms, member FROM attempt WHERE space = ? AND key > ? "
            "ORDER BY key LIMIT ?",
            (space, after, limit),
        )
        return {
            key: KeyAttempt(unpack_transaction(id), timeout_ms, MemberId(member))
            for key, id, timeout_ms, member in rows
        }

    def find_key(self, transaction: bytes) -> str:
        query = (
            "SELECT key FROM attempt INDEXED BY attempt_by_id WHERE id = ? AND space = ? LIMIT 1"
        )
        return self._connection.execute(query, (transaction, KEY_SPACE)).get or ""

    def scan(self, after: bytes, limit: int, *, unfinished_only: bool) -> list[RecordRow]:
        """Return up to `limit` rows after an id, in id order."""
        condition = "unfinished = 1 AND" if unfinished_only else ""
        rows = self._connection.execute(
            f"SELECT {_COLUMNS} FROM record WHERE {condition} id > ? ORDER BY id LIMIT ?",
            (after, limit),
        )
        return [RecordRow(*row) for row in rows]

    def finish(self, completions: Sequence[CompletionRecord]) -> None:
        branches: dict[TransactionId, set[BranchId]] = {}
        for completion in completions:
            branches.setdefault(completion.transaction, set()).add(completion.branch)
        ended = [(pack_transaction(key), pack_branches(sorted(branches[key]))) for key in branches]
        for unmatched in self.bulk.finish(ended):
            self._finish(*unmatched)

    def _finish(self, key: bytes, ended: bytes) -> None:
        row = self.read(key)
        if row is None:
            return
        remaining = _remove_branches(row.pending_branches, set(codec.split_branch_ids(ended)))
        if remaining != row.pending_branches:
            self._connection.execute(
                "UPDATE record SET unmarked = ?, unfinished = unfinished AND ? WHERE id = ?",
                (remaining, bool(remaining) or row.answer == AWAITED, key),
            )

    def raise_horizon(self, to: bytes) -> TransactionId:
        if to > self._horizon:
            self._connection.execute("UPDATE log SET horizon = ?", (to,))
            self._horizon = to
            self.horizon_raised = True
        return self.horizon

    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        deleted = 0
        since = pack_transaction(id_floor(since_ms))
        before = min(self._horizon, pack_transaction(id_floor(before_ms)))
        no_record = "NOT EXISTS (SELECT 1 FROM record WHERE record.id = claim.holder)"
        no_record += f" AND space <> '{STEP_CLAIM_SPACE}'"
        is_temporary = f"timeout_ms < {PERMANENT_TIMEOUT_MS}"
        for table, taken_by, is_purgeable in (
            ("claim", "holder", no_record),
            ("attempt", "id", is_temporary),
        ):
            expired = self._connection.execute(
                f"SELECT space, key FROM {table} WHERE {taken_by} >= ? AND {taken_by} < ? "
                f"AND {is_purgeable} ORDER BY {taken_by}, space, key LIMIT ?",
                (since, before, limit),
            ).fetchall()  # as a subquery of the DELETE, this would cause a full table scan
            self._connection.executemany(
                f"DELETE FROM {table} WHERE space = ? AND key = ?", expired
            )
            deleted = max(deleted, len(expired))
        return deleted

    def forget(self, limit: int) -> int:
        """Delete the oldest finished records. An undecodable one stays and blocks no other.

        A damaged record is marked as unfinished, so that scans report it. A record in a newer
        format is left to the release that wrote it.
        """
        condition = "unfinished = 0 AND decision < ?"
        rows = self._connection.execute(
            f"SELECT {_COLUMNS} FROM record WHERE id < ? AND {condition} ORDER BY id LIMIT ?",
            (self._horizon, LATER_FORMAT, limit),
        )
        candidates = [RecordRow(*row) for row in rows]
        for row in candidates:
            if not is_finished(row, self._log):
                self._connection.execute("UPDATE record SET unfinished = 1 WHERE id = ?", (row.id,))
        last = candidates[-1].id if candidates else b""
        self._connection.execute(
            f"DELETE FROM record WHERE id <= ? AND {condition}", (last, LATER_FORMAT)
        )
        return self._connection.changes()

    def register(self, name: str, identity: str, now_ms: int) -> RegisteredResource:
        known = next((resource for resource in self.resources() if resource.name == name), None)
        if known is not None:
            if known.identity == identity:
                return known
            if self._has_unfinished_branch(name):
                raise identity_conflict_error(name, known.identity, identity)
        created = RegisteredResource(name, identity, self.horizon, now_ms)
        self._connection.execute(
            "INSERT INTO resource VALUES (?, ?, ?, ?) ON CONFLICT (name) DO UPDATE SET "
            "identity = excluded.identity, clear = excluded.clear, swept_ms = excluded.swept_ms",
            (name, identity, self._horizon, now_ms),
        )
        return created

    def _has_unfinished_branch(self, participant: str) -> bool:
        """Return whether a record still needs the participant. An undecodable one may."""
        for row in self._connection.execute(f"SELECT {_COLUMNS} FROM record WHERE unfinished = 1"):
            try:
                record = decode_row(RecordRow(*row), self._log)
            except ValueError:
                return True
            if pins_identity(record, participant):
                return True
        return False

    def swept(self, name: str, clear: bytes, swept_ms: int) -> None:
        self._connection.execute(
            "UPDATE resource SET clear = iif(swept_ms <= ?1, ?2, clear), "
            "swept_ms = max(swept_ms, ?1) WHERE name = ?3",
            (swept_ms, clear, name),
        )
        if self._connection.changes() == 0:
            raise ProtocolError(f"participant {name!r} was swept before it was registered")

    def resources(self) -> tuple[RegisteredResource, ...]:
        rows = self._connection.execute(
            "SELECT name, identity, clear, swept_ms FROM resource ORDER BY rowid"
        )
        return tuple(
            RegisteredResource(name, identity, unpack_transaction(clear), swept_ms)
            for name, identity, clear, swept_ms in rows
        )

    def set_metadata(self, name: str, value: str) -> None:
        self._connection.execute("INSERT OR REPLACE INTO past VALUES (?, ?)", (name, value))

    def read_metadata(self) -> dict[str, str]:
        rows = self._connection.execute("SELECT name, past FROM past")
        return {str(name): str(value) for name, value in rows}

    def exchange(self, name: str, value: str, expected: str | None) -> str:
        execute = self._connection.execute
        if expected is None:
            execute("INSERT OR IGNORE INTO past VALUES (?, ?)", (name, value))
        else:
            change = "UPDATE past SET past = ? WHERE name = ? AND past = ?"
            execute(change, (value, name, expected))
        stored = execute("SELECT past FROM past WHERE name = ?", (name,)).get
        return "" if stored is None else str(stored)

    def report(self, incident: Incident) -> None:
        kind = None if incident.kind is None else incident.kind.value
        self._connection.execute(
            "INSERT INTO incident VALUES (?, ?, ?, ?, ?) ON CONFLICT (gid) DO NOTHING",
            (incident.gid, incident.participant, kind, incident.evidence, incident.noticed_ms),
        )

    def incidents(self) -> tuple[Incident, ...]:
        rows = self._connection.execute(
            "SELECT gid, participant, kind, evidence, noticed_ms FROM incident "
            "ORDER BY noticed_ms, rowid"
        )
        return tuple(
            Incident(
                gid, participant, None if kind is None else BranchOutcomeKind(kind), evidence, ms
            )
            for gid, participant, kind, evidence, ms in rows
        )

    def acknowledge(self, gid: str) -> bool:
        self._connection.execute("DELETE FROM incident WHERE gid = ?", (gid,))
        if self._connection.changes() == 0:
            return False
        xid = Xid.parse(gid)
        if xid is not None:
            self.finish([CompletionRecord(xid.transaction, xid.branch)])
        return True

    def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        verdict = None if decision.verdict is None else decision.verdict.value
        self._connection.execute(
            "INSERT INTO word VALUES (?, ?, ?, ?, ?) ON CONFLICT (subject) DO NOTHING",
            (decision.subject, verdict, decision.reason, decision.by, decision.given_ms),
        )
        return next(
            stored for stored in self.operator_decisions() if stored.subject == decision.subject
        )

    def operator_decisions(self) -> tuple[OperatorDecision, ...]:
        rows = self._connection.execute(
            "SELECT subject, verdict, reason, given_by, given_ms FROM word ORDER BY given_ms, rowid"
        )
        return tuple(
            OperatorDecision(subject, None if verdict is None else Verdict(verdict), reason, by, ms)
            for subject, verdict, reason, by, ms in rows
        )


def _remove_branches(pending: bytes, ended: set[bytes]) -> bytes:
    return b"".join([branch for branch in codec.split_branch_ids(pending) if branch not in ended])
