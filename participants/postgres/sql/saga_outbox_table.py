"""The definition of the saga outbox table, and its INSERT. See `coordinator.saga_outbox`. No I/O.

`retry_at` is `-infinity` in a new row, and `infinity` in one that is held finally. One index thus
gives the new rows in order, and the held ones by their time, and neither kind slows the other.
"""

from __future__ import annotations

from typing import Any

from syncpoint.coordinator.saga_outbox import SagaOutboxRow
from syncpoint.coordinator.stores.postgresql.ddl import READ_WRITE, Grant, TableGroup

TABLE = "syncpoint_saga_outbox"
CHANNEL = TABLE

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
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    problem text,
    retry_at timestamptz NOT NULL DEFAULT '-infinity',
    PRIMARY KEY (saga, id)
);
CREATE INDEX IF NOT EXISTS {TABLE}_due ON {TABLE} (cluster, retry_at, id)"""

DEFINITION = TableGroup(CREATE, (Grant(READ_WRITE, TABLE),))
"""Senders need INSERT; workers need the rest."""

_INSERT = (
    f"INSERT INTO {TABLE} (cluster, service, target_service, saga, kind, name, payload, start_ms) "
    "SELECT %s, %s, %s, %s, %s, %s, %s, %s"
)
_NOTIFYING_INSERT = f"{_INSERT} FROM pg_notify('{CHANNEL}', '')"


def build_insert(row: SagaOutboxRow, *, notifies: bool) -> tuple[str, list[Any]]:
    """Return the statement and parameters that insert a row. A WHERE clause can be appended.

    With `notifies`, the commit wakes an idle worker. PostgreSQL cannot prepare such a transaction,
    and commits them one at a time, so only the first row after a quiet time should notify.
    """
    return _NOTIFYING_INSERT if notifies else _INSERT, [
        row.cluster,
        row.service,
        row.target_service,
        row.saga,
        str(row.kind),
        row.name,
        row.payload,
        row.start_ms,
    ]
