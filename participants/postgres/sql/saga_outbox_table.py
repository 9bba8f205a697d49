"""The definition of the saga outbox table, and its SQL. See `coordinator.saga_outbox`. No I/O.

`retry_at` is `-infinity` in a new row, and `infinity` in one that is held finally. One index thus
gives the new rows in order, and the held ones by their time, and neither kind slows the other.

A deferred trigger acts at the end of a sender's transaction. It makes the commit durable before a
worker can see the row, and wakes an idle worker if the row has `notifies`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Any

from syncpoint.coordinator.saga_outbox import Hold, RowFilter, RowKind, SagaOutboxRow
from syncpoint.coordinator.stores.postgresql.ddl import READ_WRITE, Grant, TableGroup
from syncpoint.coordinator.stores.postgresql.planner import SET_ORDERED_SCAN
from syncpoint.coordinator.stores.postgresql.quoting import ascii_text

TABLE = "syncpoint_saga_outbox"
CHANNEL = TABLE

_TRIGGER = f"{TABLE}_commit"
_IS_ASYNCHRONOUS = "current_setting('synchronous_commit') NOT IN ('on', 'remote_apply')"

# PostgreSQL cannot prepare a transaction that has notified, and only its last statement shows how
# it ends. Notifying commits wait for each other, so the lock lets one of them speak for the rest.
_CREATE_TRIGGER = f"""\
CREATE OR REPLACE FUNCTION {_TRIGGER}() RETURNS trigger LANGUAGE plpgsql AS $commit$
BEGIN
    IF {_IS_ASYNCHRONOUS} THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    IF NEW.notifies AND current_query() ~* '^(commit|end)' THEN
        PERFORM pg_notify('{CHANNEL}', '') WHERE pg_try_advisory_xact_lock(TG_RELID::int, 0);
    END IF;
    RETURN NULL;
END $commit$;
DROP TRIGGER IF EXISTS {_TRIGGER} ON {TABLE};
CREATE CONSTRAINT TRIGGER {_TRIGGER} AFTER INSERT ON {TABLE}
    INITIALLY DEFERRED FOR EACH ROW
    WHEN (NEW.notifies OR {_IS_ASYNCHRONOUS})
    EXECUTE FUNCTION {_TRIGGER}()"""

CREATE = f"""\
CREATE TABLE IF NOT EXISTS {TABLE} (
    id bigint GENERATED ALWAYS AS IDENTITY,
    cluster text NOT NULL,
    service text NOT NULL,
    target_service text NOT NULL,
    saga text NOT NULL,
    kind text NOT NULL,
    name text NOT NULL,
    payload bytea NOT NULL,
    start_ms bigint NOT NULL DEFAULT 0,
    notifies boolean NOT NULL DEFAULT false,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    problem text,
    retry_at timestamptz NOT NULL DEFAULT '-infinity',
    PRIMARY KEY (saga, id)
);
CREATE INDEX IF NOT EXISTS {TABLE}_due ON {TABLE} (cluster, retry_at, id);
{_CREATE_TRIGGER}"""

DEFINITION = TableGroup(CREATE, (Grant(READ_WRITE, TABLE),))
"""Senders need INSERT; workers need the rest."""

FIND = f"SELECT 1 WHERE has_table_privilege(to_regclass('{TABLE}')::oid, '{READ_WRITE}')"
"""A table on which the role has none of these privileges is another application's."""

MAX_BATCH_BYTES = 16 * 1024 * 1024

# A serializable read would conflict with the inserts of an application's serializable transactions.
_BEGIN = (
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ WRITE; "
    f"SET LOCAL lock_timeout = '1s'; {SET_ORDERED_SCAN}"
)
_TEXTS = ("service", "target_service", "saga", "kind", "name", "coalesce(problem, '')")
_COLUMNS = ", ".join(
    [
        "id",
        "encode(payload, 'hex')",
        *(f"encode(convert_to({text}, 'UTF8'), 'hex')" for text in _TEXTS),
    ]
)
_AGE = "(extract(epoch FROM now()) - extract(epoch FROM created_at))"
_NEXT_RETRY = f"now() + make_interval(secs => least(greatest({_AGE} / 4, 1), 60))"

_INSERTED = "cluster, service, kind, target_service, name, saga, payload"


def build_insert(row: SagaOutboxRow, *, notifies: bool) -> tuple[str, list[Any]]:
    """Return the statement and parameters that insert a row. A WHERE clause can be appended.

    A notification wakes every listening backend, so only the first row after a quiet time should.
    """
    # Constants are cheaper, but each set of them needs its own prepared statement.
    constants: tuple[str, ...] = row.cluster, row.service, row.kind
    parameters: list[Any] = [row.saga, row.payload]
    if row.kind == RowKind.START:  # the program's definitions limit these names
        constants += (row.target_service, row.name)
    else:
        parameters = [row.target_service, row.name, *parameters]
    if row.start_ms:
        parameters.append(row.start_ms)
    return _format_insert(constants, len(parameters), bool(row.start_ms), notifies), parameters


@lru_cache(maxsize=1024)
def _format_insert(
    constants: tuple[str, ...], parameters: int, has_start: bool, notifies: bool
) -> str:
    columns = _INSERTED + (", start_ms" if has_start else "") + (", notifies" if notifies else "")
    values = [*(ascii_text(str(each)) for each in constants), *["%s"] * parameters]
    return f"INSERT INTO {TABLE} ({columns}) SELECT {', '.join(values + ['true'] * notifies)}"


def read_due_sql(rows: RowFilter, limit: int, retries: int) -> str:
    """Return the transaction of `SagaOutbox.read_due`. Large rows end the batch early."""
    condition = f"cluster = {ascii_text(rows.cluster)} AND {_match_service(rows)}"
    return f"""{_BEGIN}
SELECT {_COLUMNS} FROM (
    SELECT *, sum(octet_length(payload)) OVER (ORDER BY id) - octet_length(payload) AS earlier_bytes
      FROM {TABLE} WHERE {condition} AND retry_at = '-infinity' ORDER BY id LIMIT {limit:d}
) AS new WHERE earlier_bytes < {MAX_BATCH_BYTES}
UNION ALL (
    SELECT {_COLUMNS} FROM {TABLE}
     WHERE {condition} AND retry_at > '-infinity' AND retry_at <= now()
     ORDER BY retry_at LIMIT {retries:d})"""


def read_sagas_sql(rows: RowFilter, sagas: Collection[str], limit: int, *, held_only: bool) -> str:
    """Return the transaction of `SagaOutbox.read_sagas`."""
    # The table cannot store such an id.
    ids = _text_array([saga for saga in sagas if "\0" not in saga])
    # Written so that only the primary key applies, whatever the statistics say.
    state = "isfinite(retry_at)" if held_only else "retry_at <> 'infinity'"
    return f"""{_BEGIN}
SELECT {_COLUMNS} FROM unnest({ids}) AS wanted (saga_id), LATERAL (
    SELECT * FROM {TABLE}
     WHERE saga = saga_id AND {state} AND (cluster = {ascii_text(rows.cluster)}) IS TRUE
       AND {_match_service(rows)}
     ORDER BY id LIMIT {limit:d}) AS found"""


def parse_row(cluster: str, columns: Sequence[str | None]) -> SagaOutboxRow:
    """Convert a row of a read, which omits `start_ms`."""
    row_id, payload, *texts = (column or "" for column in columns)
    service, target, saga, kind, name, problem = (bytes.fromhex(text).decode() for text in texts)
    data = bytes.fromhex(payload)
    return SagaOutboxRow(cluster, service, target, saga, kind, name, data, 0, int(row_id), problem)


def settle_sql(moved: Sequence[SagaOutboxRow], holds: Sequence[Hold]) -> str:
    """Return the transaction of `SagaOutbox.settle`."""
    statements = [f"DELETE FROM {TABLE} WHERE {_match_rows(moved)}"] if moved else []
    for problem, is_final in dict.fromkeys((hold.problem, hold.is_final) for hold in holds):
        rows = [hold.row for hold in holds if (hold.problem, hold.is_final) == (problem, is_final)]
        retry_at = "'infinity'" if is_final else _NEXT_RETRY
        statements.append(
            f"UPDATE {TABLE} SET problem = {ascii_text(problem)}, retry_at = {retry_at} "
            f"WHERE {_match_rows(rows)}"
        )
    return _BEGIN + "; ".join(statements)


def _match_rows(rows: Sequence[SagaOutboxRow]) -> str:
    """Return a condition for these rows. It skips a locked one, which a later round reads again."""
    keys = ", ".join(f"({ascii_text(row.saga)}, {row.id:d})" for row in rows)
    return f"""ctid = ANY(ARRAY(
    SELECT found.ctid FROM (VALUES {keys}) AS wanted (saga_id, row_id), LATERAL (
        SELECT ctid FROM {TABLE} WHERE saga = saga_id AND id = row_id FOR UPDATE SKIP LOCKED
    ) AS found))"""


def _match_service(rows: RowFilter) -> str:
    services = _text_array(rows.services)
    unnamed = f"kind <> '{RowKind.START}' OR name = ANY({_text_array(rows.functions)})"
    return (
        f"(service = ANY({services}) OR target_service = ANY({services}) "
        f"OR service = '' AND ({unnamed})) AND service <> ALL({_text_array(rows.skipped_senders)})"
    )


def _text_array(texts: Collection[str]) -> str:
    return f"ARRAY[{', '.join(map(ascii_text, texts))}]::text[]"
