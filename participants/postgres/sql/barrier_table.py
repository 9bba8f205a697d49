"""SQL for the barrier table, which keeps a saga step from taking effect twice. No I/O.

Each row represents one operation of a saga step (see `coordinator.barrier`). If the operation ran,
the row was committed with its work and has a result, which may be empty. The result is NULL if the
operation was *closed* before its compensation, so that it cannot run late. One extra row holds the
horizon: operations of older runs are rejected.

After inserting a row, a transaction reads the horizon in a separate statement, which under READ
COMMITTED sees the latest commits. The horizon is raised before rows are deleted. So a transaction
whose insert succeeded only because the old row was deleted also sees the raised horizon.

Further rows reject ranges of runs above the horizon in the same way. `step` holds the id before the
range, and `result` the id after it. No range contains another, so only the last one that begins
before a run has to be read.
"""

from __future__ import annotations

from enum import StrEnum
from uuid import UUID

from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.stores.postgresql.ddl import READ_WRITE, Grant, TableGroup
from syncpoint.coordinator.stores.postgresql.quoting import ascii_text, hex_bytea, hex_text
from syncpoint.coordinator.stores.postgresql.sql import INCARNATION

from .statements import AWAIT_STANDBYS, LABEL, SHOW_WARNINGS

TABLE = "syncpoint_barrier"

CREATE = f"""\
CREATE TABLE IF NOT EXISTS {TABLE} (
    run uuid NOT NULL,
    step text NOT NULL,
    operation text NOT NULL,
    result bytea,
    PRIMARY KEY (run, step, operation)
)"""

DEFINITION = TableGroup(CREATE, (Grant(READ_WRITE, TABLE),))
"""Privileges for the participant's role and for the roles that steps connect as."""

FIND = f"""
SELECT quote_ident(nspname) || '.' || quote_ident(relname)
  FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
 WHERE pg_class.oid = to_regclass('{TABLE}')
"""
"""Query for the table's qualified name; a step's connection may have another search path."""

_NO_RUN = RunId("00000000-0000-0000-0000-000000000000")
_HORIZON = f"run = '{_NO_RUN}' AND step = '' AND operation = ''"
_RANGES = f"run = '{_NO_RUN}' AND step > ''"

ENDED_INSIDE_BLOCK = "the transaction of the barrier was ended inside its block"
"""Part of the server's error message if `finish_sql` finds that the canary is gone."""

_COMMIT_DURABLY = (
    "CASE WHEN current_setting('synchronous_commit') NOT IN ('on', 'remote_apply') "
    "THEN set_config('synchronous_commit', 'on', true) END"
)


class BarrierStatus(StrEnum):
    """The status of an operation, as seen after an attempt to insert its row."""

    INSERTED = "ours"
    """This transaction inserted the row."""
    COMPLETED = "happened"
    CLOSED = "closed"
    PURGED = "forgotten"
    """The run is older than the horizon, or in a purged range."""
    WRONG_DATABASE = "elsewhere"
    """The connection leads to another database."""


class BarrierTable:
    """Statement builder for the barrier table of one database.

    `name` is schema-qualified. The statements verify the database name and system identifier, and
    also the incarnation, a number that changes with each server start, if the server has a clone.
    """

    def __init__(
        self, name: str, database: str, system_identifier: int, incarnation: int = 0
    ) -> None:
        self._table = name
        self._same_database = (
            f"current_database() = {hex_text(database)} AND {system_identifier:d} = "
            "(pg_control_system()).system_identifier"
        )
        if incarnation:
            self._same_database += f" AND {INCARNATION} = {incarnation:d}"

    def enter_sql(self, row: BarrierRow, canary: str, limit_ms: int) -> str:
        """Build the statements that start an operation; `admit_sql` must follow them.

        `canary` is a hexadecimal string. It is set if the row is inserted, and locally, so that a
        raw COMMIT or ROLLBACK clears it.
        """
        return (
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ WRITE; "
            f"SET LOCAL lock_timeout = {limit_ms:d}; "
            f"SET LOCAL idle_in_transaction_session_timeout = {limit_ms:d}; "
            f"INSERT INTO {self._table} (run, step, operation, result) "
            f"VALUES ({_key_literal(row)}, '') ON CONFLICT DO NOTHING "
            f"RETURNING set_config('syncpoint.barrier', '{canary}', true), {_COMMIT_DURABLY}"
        )

    def admit_sql(self, row: BarrierRow, canary: str) -> str:
        """Build a query that returns a row if the operation may run; `status_sql` says why not.

        Every step runs it, and it takes the server much less time to plan than `status_sql`.
        """
        return (
            f"SELECT WHERE {_has_canary(canary)} AND {self._same_database} "
            f"AND ({self._is_purged(row)}) IS NOT TRUE"
        )

    def _is_purged(self, row: BarrierRow) -> str:
        """Build the comparison with the horizon and the ranges; NULL before the first purge."""
        horizon = f"SELECT result FROM {self._table} WHERE {_HORIZON}"
        end = self._last_range_end(row.run)
        return f"uuid_send({_run_literal(row.run)}) < greatest(({horizon}), ({end}))"

    def _last_range_end(self, run: RunId) -> str:
        return (
            f"SELECT result FROM {self._table} WHERE {_RANGES} AND step < {_range_key(run)} "
            "ORDER BY step DESC LIMIT 1"
        )

    def close_sql(self, row: BarrierRow, limit_ms: int) -> str:
        """Build a transaction that prevents an operation from starting, unless it already has."""
        return LABEL + "; ".join(
            (
                "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ WRITE",
                f"SET LOCAL lock_timeout = {limit_ms:d}",
                f"INSERT INTO {self._table} (run, step, operation, result) "
                f"SELECT {_key_literal(row)}, NULL WHERE {self._same_database} "
                "ON CONFLICT DO NOTHING",
                self.status_sql(row),
                AWAIT_STANDBYS,
            )
        )

    def status_sql(self, row: BarrierRow) -> str:
        """Build the query for the operation's `BarrierStatus` and its hex-encoded result."""
        return (
            f"SELECT CASE WHEN NOT ({self._same_database}) THEN '{BarrierStatus.WRONG_DATABASE}' "
            f"WHEN {self._is_purged(row)} THEN '{BarrierStatus.PURGED}' "
            f"WHEN known.xmin = pg_current_xact_id()::xid THEN '{BarrierStatus.INSERTED}' "
            f"WHEN result IS NULL THEN '{BarrierStatus.CLOSED}' ELSE "
            f"'{BarrierStatus.COMPLETED}' END, "
            "encode(result, 'hex') "
            f"FROM (VALUES (1)) AS one LEFT JOIN {self._table} AS known "
            f"ON (run, step, operation) = ({_key_literal(row)})"
        )

    def finish_sql(self, row: BarrierRow, canary: str, result: bytes) -> str:
        """Build the statements that precede the commit and store the result.

        If the canary is gone they fail with `ENDED_INSIDE_BLOCK`, as the name of an unknown
        setting, so their results need not be read.
        """
        statements = (
            # So that a cancelled wait of the commit is reported, whatever the step has set.
            f"{SHOW_WARNINGS}; SELECT {_COMMIT_DURABLY}, current_setting(CASE WHEN "
            f"{_has_canary(canary)} THEN 'syncpoint.barrier' ELSE '{ENDED_INSIDE_BLOCK}' END)"
        )
        if not result:  # the row was inserted with an empty one
            return statements
        return (
            f"{statements}; UPDATE {self._table} SET result = {hex_bytea(result)} "
            f"WHERE (run, step, operation) = ({_key_literal(row)})"
        )

    def raise_horizon_sql(self, to: RunId) -> str:
        return (
            f"INSERT INTO {self._table} AS known "
            f"VALUES ('{_NO_RUN}', '', '', decode(replace({hex_text(to)}, '-', ''), 'hex')) "
            "ON CONFLICT (run, step, operation) DO UPDATE SET result = excluded.result "
            f"WHERE known.result < excluded.result; {self._delete_ranges(_NO_RUN, to)}"
        )

    def add_range_sql(self, after: RunId, before: RunId) -> str:
        """Build a transaction that rejects the runs between two ids, unless a range does so."""
        end = f"uuid_send({_run_literal(before)})"
        return "; ".join(
            (
                "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ WRITE",
                self.raise_horizon_sql(_NO_RUN),  # locks its row, so that purges take turns
                f"INSERT INTO {self._table} AS known "
                f"SELECT '{_NO_RUN}', {_range_key(after)}, '', {end} "
                f"WHERE ({end} <= ({self._last_range_end(after)})) IS NOT TRUE "
                "ON CONFLICT (run, step, operation) DO UPDATE SET result = excluded.result "
                "WHERE known.result < excluded.result",
                self._delete_ranges(after, before),
            )
        )

    def _delete_ranges(self, after: RunId, before: RunId) -> str:
        """Build the DELETE of the ranges that this wider one has replaced."""
        return (
            f"DELETE FROM {self._table} WHERE {_RANGES} AND step > {_range_key(after)} "
            f"AND step < {_range_key(before)} AND result <= uuid_send({_run_literal(before)})"
        )

    def list_runs_sql(self, after: RunId, before: RunId, limit: int) -> str:
        return f"SELECT DISTINCT run FROM {self._table} {_first_between(after, before, limit)}"

    def delete_sql(self, before: RunId, limit: int, after: RunId = _NO_RUN) -> str:
        """Build the DELETE of old rows. The horizon or a range must already reject their runs."""
        return (
            f"DELETE FROM {self._table} WHERE (run, step, operation) IN "
            f"(SELECT run, step, operation FROM {self._table} "
            f"{_first_between(after, before, limit)})"
        )


def _has_canary(canary: str) -> str:
    return f"current_setting('syncpoint.barrier', true) = '{canary}'"


def _run_literal(run: RunId) -> str:
    return f"{ascii_text(run)}::uuid"


def _first_between(after: RunId, before: RunId, limit: int) -> str:
    return (
        f"WHERE run > {_run_literal(after)} AND run < {_run_literal(before)} "
        f"ORDER BY run LIMIT {limit:d}"
    )


def _range_key(run: RunId) -> str:
    """Return an id as decimal digits, which unlike letters sort alike in every collation."""
    return f"'{UUID(run).int:039d}'"


def _key_literal(row: BarrierRow) -> str:
    return f"{_run_literal(row.run)}, {ascii_text(row.step)}, {ascii_text(row.operation)}"
